package proxy

import (
	"net/http"
	"slices"
	"strings"

	"github.com/iapmesh/iapmesh/internal/wire/cachecontrol"
	"github.com/iapmesh/iapmesh/node/signin/session"
)

// restrictCaching keeps shared caches from storing a response that not everyone may receive, and browsers
// from showing it after a sign-out. Both proxies of a cross-region request do this, because either may have
// an older configuration.
func (x *exchange) restrictCaching(h http.Header, status int) {
	switch {
	case status == http.StatusSwitchingProtocols:
	case x.permit == nil:
		// Make the mesh's own responses private, with two exceptions: its public documents, which set
		// Cache-Control themselves, and CORS preflights, which no cache stores.
		if h["Cache-Control"] == nil && x.in.Method != http.MethodOptions {
			cachecontrol.MakePrivate(h, status, nil)
		}
	case setsSession(h): // the cookie is a credential, even on a public page
		if status == http.StatusNotModified && h["Cache-Control"] == nil {
			// A 304 updates a cached response whose directives are unknown here, so override them with no-cache.
			h.Set("Cache-Control", "no-cache")
		}
		cachecontrol.MakePrivate(h, status, nil)
		x.restrictIfProtected(h, status)
	default:
		x.restrictIfProtected(h, status)
	}
}

func (x *exchange) restrictIfProtected(h http.Header, status int) {
	switch {
	case x.isAuthCheck(): // the ingress, not this proxy, sends the response to the user
	case x.permit.IsPublic(x.plan.public):
	case x.isSignedInBrowser():
		cachecontrol.MakePersonal(h, status, x.route.cacheOverrides, x.in)
	default:
		cachecontrol.MakePrivate(h, status, x.route.cacheOverrides)
	}
}

// isSignedInBrowser reports whether the request may be from a browser whose user can sign out. Programs, such
// as package managers, keep their caches.
func (x *exchange) isSignedInBrowser() bool {
	caller, h := &x.req.Caller, x.in.Header
	if caller.Session == nil {
		return false
	}
	return h[cachecontrol.FetchDest] != nil || x.program == nil && caller.Via == nil && h["Cookie"] != nil
}

func setsSession(h http.Header) bool {
	return slices.ContainsFunc(h["Set-Cookie"], func(line string) bool {
		return strings.HasPrefix(line, session.CookieName)
	})
}

// isSharable reports whether a response explicitly allows shared caches to store it.
func isSharable(h http.Header) bool { return cachecontrol.AllowsSharing(h["Cache-Control"]) }
