package login

import (
	"crypto/rand"
	"crypto/sha256"
	"encoding/base64"
	"net/http"
	"net/netip"
	"time"

	"golang.org/x/net/publicsuffix"

	"github.com/iapmesh/iapmesh/node/signin/session"
)

// Proxies keep protected pages out of a browser's HTTP cache. This file deals with what the browser still
// holds when its user changes: pages in the back-forward cache, and assets. See docs/decisions/0146.

const (
	signedOutCookie = "__Secure-iapmesh_signed_out"

	// cacheOwnerCookie holds a hash of the last user who signed in on a host. It outlives a sign-out.
	cacheOwnerCookie = session.CookiePrefix + "cache_owner"
	cacheOwnerLife   = 400 * 24 * time.Hour // the longest that browsers allow
)

// evictPages removes the protected pages of all hosts in this host's registrable domain from the back-forward
// cache. Chromium keeps even a no-store page there, unless one of the page's cookies changes. A sign-out
// cannot change the session cookies of other hosts, so it briefly sets a meaningless cookie for the domain.
func (v *visit) evictPages() {
	domain, err := publicsuffix.EffectiveTLDPlusOne(v.Host)
	if _, notIP := netip.ParseAddr(v.Host); err != nil || notIP == nil {
		domain = ""
	}

	// SameSite=None lets an identity provider's logout frame set the cookie.
	http.SetCookie(v.Writer, &http.Cookie{Name: signedOutCookie, Value: rand.Text(), Domain: domain, Path: "/",
		MaxAge: 1, HttpOnly: true, Secure: true, SameSite: http.SameSiteNoneMode})
}

// claimCache empties the browser's caches for this host, unless they were filled for the same user. It leaves
// cookies and the application's offline data alone.
func (v *visit) claimCache(subject string) {
	sum := sha256.Sum256([]byte(v.Host + " " + subject))
	owner := base64.RawURLEncoding.EncodeToString(sum[:16])

	previous := cookieValue(v.HTTP, cacheOwnerCookie)
	if previous != owner {
		v.Writer.Header().Set("Clear-Site-Data", `"cache"`)
	}
	if previous != owner && previous != "" {
		v.evictPages()
	}

	v.setCookie(cacheOwnerCookie, owner, cacheOwnerLife)
}
