package control

import (
	"cmp"
	"fmt"
	"maps"
	"net/http"
	"net/netip"
	"net/url"
	"path"
	"slices"
	"strings"
	"time"

	"github.com/iapmesh/iapmesh/internal/diag"
	"github.com/iapmesh/iapmesh/internal/diag/finding"
	"github.com/iapmesh/iapmesh/node/resource"
	"github.com/iapmesh/iapmesh/node/signin/saml"
	"github.com/iapmesh/iapmesh/node/state"
	"github.com/iapmesh/iapmesh/policy"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// signInLoopWarnings warns about routes that put an identity provider behind its own sign-in. The warning is
// not repeated while both resources are unchanged, because the provider's DNS name may bypass the mesh.
func signInLoopWarnings(
	v *state.View, next *resource.Configuration, changes []*iapmeshv1.ResourceChange, now time.Time,
) (out finding.List) {
	changed := map[resource.Ref]bool{}
	for _, change := range changes {
		changed[resource.Ref{Kind: change.Kind, Name: change.Name}] = change.Action != "unchanged"
	}

	before, after := newLoopFinder(v, v.Config), newLoopFinder(v, next)
	for _, name := range slices.Sorted(maps.Keys(next.Providers)) {
		p := next.Providers[name]
		at, err := url.Parse(providerEntryURL(p))
		if err != nil || at.Host == "" {
			continue
		}

		route := after.routeRequiring(name, at, now)
		if route == nil || !changed[p.Ref()] && !changed[route.Ref()] &&
			before.routeRequiring(name, at, now) != nil {
			continue
		}

		text := fmt.Sprintf("Route/%s: it puts identity provider %s behind its own sign-in. If %s points to the "+
			"mesh, nobody can sign in with %[2]s: limit the route to a path such as /admin, and serve only the "+
			"provider's sign-in paths from a public route", route.Name, name, at.Hostname())
		out = append(out, finding.New(diag.FindingProviderMismatch, text,
			diag.Route.Ref(route.Name), diag.IdentityProvider.Ref(name)))
	}
	return out
}

// providerEntryURL returns the first provider URL that is accessed during a sign-in, or "" if it is unknown.
func providerEntryURL(p *resource.IdentityProvider) string {
	switch {
	case p.Product() == resource.GitHub:
		return p.OIDC.Issuer + "/login/oauth/authorize"
	case !p.UsesSAML():
		return p.OIDC.Issuer + "/.well-known/openid-configuration"
	case p.SAML.MetadataURL != "":
		return p.SAML.MetadataURL
	}

	metadata, err := saml.ParseMetadata([]byte(p.SAML.Metadata), p.SAML.EntityID)
	if err != nil {
		return "" // checkDocuments reports the error
	}
	return metadata.SignInURL()
}

// routeRequiring returns the route that requires visitors of a URL to sign in with the provider, or nil.
func (f loopFinder) routeRequiring(provider string, at *url.URL, now time.Time) *resource.Route {
	r := policy.Request{Anonymous: true, Method: http.MethodGet, Now: now, SourceIP: netip.IPv4Unspecified(),
		Host: strings.TrimSuffix(strings.ToLower(at.Hostname()), "."), Path: path.Clean("/" + at.Path)}
	route := f.config.Match(r.Host, r.Path)
	if route == nil || route.TCPPort() != "" || !route.Takes(provider) ||
		!f.isMesh(r.Host, cmp.Or(at.Port(), "443")) {
		return nil
	}

	// One sample request cannot represent every network and time of day, so treat a route as public if it
	// allows anyone under such conditions.
	publicToSome := slices.ContainsFunc(route.Allow, func(it policy.Item) bool {
		return it.Anyone && len(it.IPs)+len(it.Hours) > 0
	})
	publicIn := func(region string) bool {
		r.Region = region
		return f.config.Decide(route, r, nil).Allow
	}
	if publicToSome || slices.ContainsFunc(f.regions, publicIn) {
		return nil
	}
	return route
}
