package dev

import (
	"net/http"
	"net/http/cookiejar"
	"net/url"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
)

// Jar is a cookie jar that behaves like a browser's. Cookies are shared by all ports of a host. It adds the
// rules of RFC 6265bis that net/http/cookiejar omits: name prefixes, no Secure cookies from insecure pages,
// and the 4,096-byte limit, above which a browser silently drops a cookie.
type Jar struct {
	jar *cookiejar.Jar

	mu           sync.Mutex
	sameSiteNone map[string]bool // host and name of cookies with SameSite=None; guarded by mu
}

var _ http.CookieJar = (*Jar)(nil)

// NewJar returns an empty jar.
func NewJar() *Jar {
	jar, _ := cookiejar.New(nil) // never returns an error (net/http/cookiejar)
	return &Jar{jar: jar, sameSiteNone: map[string]bool{}}
}

// SetCookies stores the cookies that a browser would accept.
func (j *Jar) SetCookies(u *url.URL, cookies []*http.Cookie) {
	kept := make([]*http.Cookie, 0, len(cookies))
	for _, c := range cookies {
		if acceptable(u, c) {
			kept = append(kept, c)
		}
	}
	j.mu.Lock()
	for _, c := range kept {
		j.sameSiteNone[u.Hostname()+" "+c.Name] = c.SameSite == http.SameSiteNoneMode
	}
	j.mu.Unlock()
	j.jar.SetCookies(u, kept)
}

// Cookies returns the cookies that a browser would send to u. Only their names and values are set.
func (j *Jar) Cookies(u *url.URL) []*http.Cookie { return j.jar.Cookies(u) }

// crossSiteJar is the jar for a cross-site form submission. The first request carries only cookies with
// SameSite=None, and subsequent redirects carry all cookies.
type crossSiteJar struct {
	*Jar
	sent atomic.Bool
}

// Cookies implements http.CookieJar.
func (f *crossSiteJar) Cookies(u *url.URL) []*http.Cookie {
	all := f.Jar.Cookies(u)
	if f.sent.Swap(true) {
		return all
	}
	f.mu.Lock()
	defer f.mu.Unlock()
	return slices.DeleteFunc(all, func(c *http.Cookie) bool { return !f.sameSiteNone[u.Hostname()+" "+c.Name] })
}

func acceptable(u *url.URL, c *http.Cookie) bool {
	name := strings.ToLower(c.Name) // prefixes are case-insensitive (RFC 6265bis §5.7)
	secure := c.Secure && u.Scheme == "https"
	switch {
	case len(c.Name)+len(c.Value) > 4096:
		return false
	case c.Secure && !secure, c.SameSite == http.SameSiteNoneMode && !c.Secure:
		return false
	case strings.HasPrefix(name, "__secure-") && !secure:
		return false
	case strings.HasPrefix(name, "__host-") && (!secure || c.Path != "/" || c.Domain != ""):
		return false
	}
	return true
}
