package login

import (
	"fmt"
	"net/http"
	"net/url"
	"strings"

	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/node/internal/cookies"
	"github.com/iapmesh/iapmesh/node/login/internal/web"
	"github.com/iapmesh/iapmesh/node/page"
	"github.com/iapmesh/iapmesh/node/resource"
)

// A long address fits neither into the cookie of an attempt nor into a provider's state parameter, and it
// would make each redirect too long for some ingress. So the browser keeps it, in cookies of the
// application's host, and a short alias travels instead (docs/decisions/0052):
//
//	/search?iapmesh_address=ID   the alias: it belongs to the same route, which says who may sign in
//	/.iapmesh/return/ID          where Target.URL leads for it: this reads the cookies, 302 → the address
//
// The ID in the return path is the URL's digest, so another host cannot replace the URL.

const (
	maxShort = 400  // bytes of an address that fits everywhere, and so needs no alias
	maxURI   = 1600 // bytes of one that fits into the cookie of an attempt
)

// keepAddress returns the request that leads back to t, which belongs to route.
func (v *visit) keepAddress(t web.Target, route *resource.Route) request {
	_, err := web.ParseTarget(t.Host, t.URI)
	plain := err == nil && t.Match(v.View) == route
	if plain && (t.Size() <= maxShort || t.Path() == web.PathTogether) { // that never goes to a provider
		return request{Target: target(t)}
	}
	cookies.KeepAddress(v.Writer, web.PathReturn, t.URI)
	alias := t.Alias(v.View, route)
	if plain && t.Size() <= maxURI { // nodes of 0.2 know no alias
		return request{Target: target(t), Alias: alias.URI}
	}
	return request{Target: target(alias)}
}

// returnToAddress serves web.PathReturn. Whatever the cookies hold, it leads to this host.
func (v *visit) returnToAddress() error {
	uri := cookies.KeptAddress(v.HTTP)
	if !strings.HasPrefix(uri, "/") || strings.ContainsFunc(uri, func(c rune) bool { return c < ' ' }) {
		return web.Failure{Kind: fault.NotFound, Title: "Open your link again",
			Text:  "Your browser no longer has the long URL that you requested before signing in.",
			Links: v.PortalLink()}
	}
	v.Redirect("sign_in", web.Target{Host: v.Host, URI: uri}.Address(v.Port))
	return nil
}

// tooLong returns the failure for an address that cannot be kept. route is nil if it is not known.
func (v *visit) tooLong(t web.Target, route *resource.Route) error {
	signIn := web.Target{Host: t.Host,
		URI: web.PathSignIn + "?" + url.Values{"rd": {t.ShortPath(v.View, route)}}.Encode()}
	return web.Failure{Kind: fault.Invalid, Status: http.StatusRequestURITooLong, Err: web.ErrTooLong,
		Title: "This address is too long for a sign-in",
		Text: fmt.Sprintf("Sign-in can only return you to a URL of up to %d bytes. Sign in first, and then open "+
			"your link again.", cookies.MaxAddress),
		Links: []page.Link{{Text: "Sign in", URL: signIn.URL(v.Port)}}}
}

// linkTooLong returns the failure for a sign-in link whose return URL is too long.
func (v *visit) linkTooLong(address string) error {
	t, route := web.Target{Host: v.Host, URI: "/"}, (*resource.Route)(nil)
	begin, _, _ := strings.Cut(address[:min(len(address), maxURI)], "%") // not within an escape
	if short, err := web.ParseReturn(v.Host, begin); err == nil && short.Match(v.View) != nil {
		t, route = short, short.Match(v.View)
	}
	return v.tooLong(t, route)
}
