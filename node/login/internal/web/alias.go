package web

import (
	"encoding/json"
	"net/url"
	"strings"

	"github.com/iapmesh/iapmesh/node/internal/cookies"
	"github.com/iapmesh/iapmesh/node/resource"
	"github.com/iapmesh/iapmesh/node/state"
)

// A long URL stays in the browser's cookies during a sign-in, and a short alias travels instead. See
// node/login/address.go.
const (
	aliasQuery   = "iapmesh_address="
	maxAliasPath = 300
)

// Size is what the address takes when it is sealed: JSON writes six bytes for a character such as &.
func (t Target) Size() int {
	text, _ := json.Marshal(t.URI) // a string always encodes
	return len(text)
}

// Alias is the short target that stands for t.
func (t Target) Alias(view *state.View, route *resource.Route) Target {
	return Target{Host: t.Host, URI: t.ShortPath(view, route) + "?" + aliasQuery + cookies.AddressID(t.URI)}
}

// ShortPath is the path of t if that can travel; otherwise the path of its route.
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

// aliasID is the id of the address for which t stands; empty if t is no alias.
func (t Target) aliasID() string {
	_, query, _ := strings.Cut(t.URI, "?")
	if id, ok := strings.CutPrefix(query, aliasQuery); ok && cookies.IsAddressID(id) {
		return id
	}
	return ""
}
