package login

import (
	"encoding/json"
	"fmt"
	"net/http"
	"net/url"
	"strings"

	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/node/internal/cookies"
	"github.com/iapmesh/iapmesh/node/page"
	"github.com/iapmesh/iapmesh/node/resource"
	"github.com/iapmesh/iapmesh/node/state"
)

// A long address fits neither into the cookie of an attempt nor into a provider's state parameter, and it
// would make each redirect too long for some ingress. So the browser keeps it, in cookies of the
// application's host, and a short alias travels instead (docs/decisions/0052):
//
//	/search?iapmesh_address=ID   the alias: it belongs to the same route, which says who may sign in
//	/.iapmesh/return/ID          where target.url leads for it: this reads the cookies, 302 → the address
//
// The ID in the return path is the URL's digest, so another host cannot replace the URL.

const (
	pathReturn = Prefix + "return/"
	aliasQuery = "iapmesh_address="

	maxShort     = 400  // bytes of an address that fits everywhere, and so needs no alias
	maxURI       = 1600 // bytes of one that fits into the cookie of an attempt
	maxAliasPath = 300
)

var errTooLong = fault.New(fault.Invalid, "address to return to: longer than %d bytes", cookies.MaxAddress)

// keepAddress returns the request that leads back to t, which belongs to route.
func (v *visit) keepAddress(t target, route *resource.Route) request {
	_, err := parseTarget(t.Host, t.URI)
	plain := err == nil && t.match(v.view) == route
	if plain && (t.size() <= maxShort || t.path() == pathTogether) { // that never goes to a provider
		return request{Target: t}
	}
	cookies.KeepAddress(v.w, pathReturn, t.URI)
	alias := t.alias(v.view, route)
	if plain && t.size() <= maxURI { // nodes of 0.2 know no alias
		return request{Target: t, Alias: alias.URI}
	}
	return request{Target: alias}
}

// size is what the address takes when it is sealed: JSON writes six bytes for a character such as &.
func (t target) size() int {
	text, _ := json.Marshal(t.URI) // a string always encodes
	return len(text)
}

// alias is the short target that stands for t.
func (t target) alias(view *state.View, route *resource.Route) target {
	return target{t.Host, t.shortPath(view, route) + "?" + aliasQuery + cookies.AddressID(t.URI)}
}

// shortPath is the path of t if that can travel; otherwise the path of its route.
func (t target) shortPath(view *state.View, route *resource.Route) string {
	path, _, _ := strings.Cut(t.URI, "?")
	if short, err := parseTarget(t.Host, path); err == nil && short.size() <= maxAliasPath &&
		short.match(view) == route {
		return path
	}
	if route == nil {
		return "/"
	}
	return (&url.URL{Path: "/" + strings.Trim(route.Path, "/")}).EscapedPath()
}

// aliasID is the id of the address for which t stands; empty if t is no alias.
func (t target) aliasID() string {
	_, query, _ := strings.Cut(t.URI, "?")
	if id, ok := strings.CutPrefix(query, aliasQuery); ok && cookies.IsAddressID(id) {
		return id
	}
	return ""
}

// returnToAddress serves pathReturn. Whatever the cookies hold, it leads to this host.
func (v *visit) returnToAddress() error {
	uri := cookies.KeptAddress(v.r)
	if !strings.HasPrefix(uri, "/") || strings.ContainsFunc(uri, func(c rune) bool { return c < ' ' }) {
		return failure{kind: fault.NotFound, title: "Open your link again",
			text:  "Your browser no longer has the long URL that you requested before signing in.",
			links: v.portalLink()}
	}
	v.redirect("sign_in", target{v.host, uri}.address(v.port))
	return nil
}

// tooLong returns the failure for an address that cannot be kept. route is nil if it is not known.
func (v *visit) tooLong(t target, route *resource.Route) error {
	signIn := target{t.Host, pathSignIn + "?" + url.Values{"rd": {t.shortPath(v.view, route)}}.Encode()}
	return failure{kind: fault.Invalid, status: http.StatusRequestURITooLong, err: errTooLong,
		title: "This address is too long for a sign-in",
		text: fmt.Sprintf("Sign-in can only return you to a URL of up to %d bytes. Sign in first, and then open "+
			"your link again.", cookies.MaxAddress),
		links: []page.Link{{Text: "Sign in", URL: signIn.url(v.port)}}}
}

// linkTooLong returns the failure for a sign-in link whose return URL is too long.
func (v *visit) linkTooLong(address string) error {
	t, route := target{v.host, "/"}, (*resource.Route)(nil)
	begin, _, _ := strings.Cut(address[:min(len(address), maxURI)], "%") // not within an escape
	if short, err := parseReturn(v.host, begin); err == nil && short.match(v.view) != nil {
		t, route = short, short.match(v.view)
	}
	return v.tooLong(t, route)
}

// escapeQuery escapes what browsers leave in the query of an address, and parseTarget refuses.
func escapeQuery(address string) string {
	path, query, found := strings.Cut(address, "?")
	if !found {
		return address
	}
	return path + "?" + strings.ReplaceAll(query, `\`, "%5C")
}
