package login

import (
	"fmt"
	"net/http"
	"net/url"
	"strings"

	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/internal/page"
	"github.com/iapmesh/iapmesh/node/resource"
	"github.com/iapmesh/iapmesh/node/signin/cookies"
	"github.com/iapmesh/iapmesh/node/signin/login/internal/web"
)

// A long return URL fits neither in the attempt cookie nor in a provider's state parameter, and would make
// the redirects too long for some ingresses. The browser therefore stores it in cookies on the application's
// host, and the sign-in uses a short alias instead (docs/decisions/0052):
//
//	/search?iapmesh_address=ID   the alias; it matches the same route, which determines who may sign in
//	/.iapmesh/return/ID          the alias's Target.URL; it reads the cookies and redirects to the long URL
//
// The ID in the return path is the URL's digest, so another host cannot replace the URL.

const (
	maxShort = 400  // longest URL that fits everywhere without an alias, in bytes
	maxURI   = 1600 // longest URL that fits in the attempt cookie, in bytes
)

// keepAddress returns a sign-in request that returns to t, a target of route. If t is too long or unusual to
// pass along, it stores t in cookies and adds an alias.
func (v *visit) keepAddress(t web.Target, route *resource.Route) request {
	_, err := web.ParseTarget(t.Host, t.URI)
	plain := err == nil && t.Match(v.View) == route
	// PathTogether is never sent to a provider, so its length does not matter.
	if plain && (t.Size() <= maxShort || t.Path() == web.PathTogether) {
		return request{Target: t}
	}
	cookies.KeepAddress(v.Writer, web.PathReturn, t.URI)
	alias := t.Alias(v.View, route)
	if plain && t.Size() <= maxURI { // pass the URL too, in case the cookies are lost
		return request{Target: t, Alias: alias.URI}
	}
	return request{Target: alias}
}

// returnToAddress serves web.PathReturn by redirecting to the URL stored in cookies. The redirect always
// stays on this host, whatever the cookies contain.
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

// tooLong returns the failure for a return URL that is too long to store. route is nil if it is unknown.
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
	begin, _, _ := strings.Cut(address[:min(len(address), maxURI)], "%") // avoid cutting inside a percent-escape
	if short, err := web.ParseReturn(v.Host, begin); err == nil && short.Match(v.View) != nil {
		t, route = short, short.Match(v.View)
	}
	return v.tooLong(t, route)
}
