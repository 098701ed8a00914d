package web

import (
	"maps"
	"net/url"
	"slices"
	"strconv"
	"strings"

	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/node/resource"
	"github.com/iapmesh/iapmesh/node/signin/cookies"
	"github.com/iapmesh/iapmesh/node/state"
)

// Target is the destination of a sign-in: a host and a URI on that host. It has no port, because each step
// uses the port of the browser's current request.
type Target struct {
	Host string `json:"h"`
	URI  string `json:"u"` // escaped path and query
}

// ErrTooLong means that a return URL does not fit into cookies.
var ErrTooLong = fault.New(fault.Invalid, "address to return to: longer than %d bytes", cookies.MaxAddress)

// ParseTarget validates the syntax of a target. It does not check that the target matches a route.
func ParseTarget(host, uri string) (Target, error) {
	bad := func(why string) (Target, error) {
		return Target{}, fault.New(fault.Invalid, "address to return to: %s", why)
	}

	switch {
	case len(uri) > cookies.MaxAddress:
		return Target{}, ErrTooLong
	case !strings.HasPrefix(uri, "/"), strings.HasPrefix(uri, "//"):
		return bad("must be a path")
	case strings.ContainsFunc(uri, func(c rune) bool { return c <= ' ' || c >= 0x7f || c == '\\' || c == '#' }):
		return bad("white space, control characters, backslashes and fragments are not allowed")
	}

	u, err := url.ParseRequestURI(uri)
	if err != nil || u.Host != "" || u.User != nil || u.Scheme != "" ||
		strings.ContainsAny(u.Path, "\\\x00\r\n") || strings.HasPrefix(u.Path, "//") {
		return bad("it is not a plain path")
	}
	if h, port, ok := SplitHost(host); !ok || port != "" || h != host {
		return bad("the host is missing")
	}
	return Target{Host: host, URI: uri}, nil
}

// ParseReturn parses the return URL of a sign-in link, which is either a path on this host or an https URL.
// Use Target.Route to check that it belongs to a route.
func ParseReturn(host, address string) (Target, error) {
	if strings.HasPrefix(address, "/") {
		return ParseTarget(host, address)
	}

	rest, ok := strings.CutPrefix(address, "https://")
	if !ok {
		return Target{}, fault.New(fault.Invalid, "address to return to: must be a path or an https URL")
	}

	// Split manually at the first character that any URL parser might treat as the end of the host. The part
	// before it must be a plain host.
	end := strings.IndexAny(rest, "/?#\\")
	if end < 0 {
		return ParseTarget(strings.ToLower(rest), "/")
	}
	authority, uri := rest[:end], rest[end:]
	if uri[0] == '?' {
		uri = "/" + uri
	}

	h, _, ok := SplitHost(authority)
	if !ok {
		return Target{}, fault.New(fault.Invalid, "address to return to: the host is missing")
	}
	return ParseTarget(h, uri)
}

// Path returns the unescaped path of the URI.
func (t Target) Path() string {
	u, err := url.ParseRequestURI(t.URI)
	if err != nil {
		return "" // matches no route
	}
	return u.Path
}

// Match returns the route that serves the target, or nil.
func (t Target) Match(view *state.View) *resource.Route {
	if view.Config.Settings.ForSignIn(t.Host) {
		return nil // sign-in hosts have no route, even if a wildcard matches
	}
	path := t.Path()
	if path == PathTogether {
		return view.Config.SignInRoute(t.Host)
	}
	return view.Config.Match(t.Host, path)
}

// Route returns the target's route in a view, and the providers that a user may sign in with. The sign-in
// host itself has no route and accepts all providers, except on a route's consent page.
func (t Target) Route(view *state.View) (*resource.Route, []string, error) {
	if s := view.Config.Settings; s != nil && t.Host == s.SignInHost {
		if name, ok := strings.CutPrefix(t.Path(), PathConsent); ok && view.Config.Route(name) != nil {
			return nil, view.Config.Route(name).IdentityProviders, nil
		}
		return nil, slices.Sorted(maps.Keys(view.Config.Providers)), nil
	}
	route := t.Match(view)
	switch {
	case route == nil:
		return nil, nil, fault.New(fault.NotFound, "no application is served at %s", t.Host)
	case len(route.IdentityProviders) == 0:
		return nil, nil, fault.New(fault.Denied, "users do not sign in to route %s", route.Name)
	}
	return route, route.IdentityProviders, nil
}

// URL returns the URL to which a browser is redirected to reach the target. For an alias, this is the path
// that restores the long URL.
func (t Target) URL(port string) string {
	if id := t.aliasID(); id != "" {
		t.URI = PathReturn + id
	}
	return t.Address(port)
}

// Address returns the target as a URL, without resolving an alias.
func (t Target) Address(port string) string { return "https://" + t.Host + port + t.URI }

// SplitHost splits a Host header into a lowercase DNS name and a port. The port includes its colon, and is
// empty for 443.
func SplitHost(s string) (host, port string, ok bool) {
	host, number, found := strings.Cut(s, ":")
	if found {
		n, err := strconv.ParseUint(number, 10, 16)
		if err != nil || n == 0 || strconv.FormatUint(n, 10) != number {
			return "", "", false
		}
		if n != 443 {
			port = ":" + number
		}
	}
	host = strings.TrimSuffix(strings.ToLower(host), ".")
	if host == "" || len(host) > 253 || strings.ContainsFunc(host, func(c rune) bool {
		return !(c >= 'a' && c <= 'z' || c >= '0' && c <= '9' || c == '-' || c == '.')
	}) {
		return "", "", false
	}
	return host, port, true
}

// EscapeQuery escapes backslashes in a URL's query, which browsers leave unescaped but ParseTarget rejects.
func EscapeQuery(address string) string {
	path, query, found := strings.Cut(address, "?")
	if !found {
		return address
	}
	return path + "?" + strings.ReplaceAll(query, `\`, "%5C")
}
