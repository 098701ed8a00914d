package web

import (
	"encoding/json"
	"net/url"
	"strings"

	"github.com/iapmesh/iapmesh/node/resource"
	"github.com/iapmesh/iapmesh/node/signin/cookies"
	"github.com/iapmesh/iapmesh/node/state"
)

// During a sign-in, a long URL is stored in the browser's cookies and replaced by a short alias. See
// node/signin/login/address.go.
const (
	aliasQuery   = "iapmesh_address="
	maxAliasPath = 300
)

// Size returns the length of the URI when encoded as JSON, which uses six bytes for characters such as &.
func (t Target) Size() int {
	text, _ := json.Marshal(t.URI) // a string always encodes
	return len(text)
}

// Alias returns the short target that represents t during a sign-in.
func (t Target) Alias(view *state.View, route *resource.Route) Target {
	return Target{Host: t.Host, URI: t.ShortPath(view, route) + "?" + aliasQuery + cookies.AddressID(t.URI)}
}

// ShortPath returns t's path if it is valid and short enough for an alias, and otherwise the path of its
// route.
func (t Target) ShortPath(view *state.View, route *resource.Route) string {
	path, _, _ := strings.Cut(t.URI, "?")
	if short, err := ParseTarget(t.Host, path); err == nil && short.Size() <= maxAliasPath &&
		short.Match(view) == route {
		return path
	}
	if route == nil {
		return "/"
	}
	return (&url.URL{Path: "/" + strings.Trim(route.Path, "/")}).EscapedPath()
}

// aliasID returns the ID of the long URL that t represents, or "" if t is not an alias.
func (t Target) aliasID() string {
	_, query, _ := strings.Cut(t.URI, "?")
	if id, ok := strings.CutPrefix(query, aliasQuery); ok && cookies.IsAddressID(id) {
		return id
	}
	return ""
}
