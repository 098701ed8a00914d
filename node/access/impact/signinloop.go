package impact

import (
	"cmp"
	"fmt"
	"maps"
	"net/url"
	"slices"
	"strings"

	"github.com/iapmesh/iapmesh/internal/diag"
	"github.com/iapmesh/iapmesh/internal/diag/finding"
	"github.com/iapmesh/iapmesh/node/resource"
	"github.com/iapmesh/iapmesh/policy"
)

// SignInLoops finds identity providers that the change puts behind a route that requires signing in with that
// same provider.
func (c Change) SignInLoops() (out finding.List) {
	for _, name := range slices.Sorted(maps.Keys(c.After.Providers)) {
		r := loopingRoute(c.After, name)
		if r == nil || !c.edits(r) && loopingRoute(c.Before, name) != nil {
			continue
		}

		out = append(out, newFinding(diag.FindingProviderMismatch, r.Ref(), fmt.Sprintf("this route puts the "+
			"identity provider %s behind its own sign-in, so users may be unable to sign in: serve the provider "+
			"outside the mesh, or limit this route to its admin pages", name)))
	}
	return out
}

// loopingRoute returns the route that serves a provider's URL and requires a sign-in with it, or nil.
func loopingRoute(config *resource.Configuration, provider string) *resource.Route {
	p := config.Providers[provider]
	if p == nil || config.Settings == nil {
		return nil
	}
	u, err := url.Parse(cmp.Or(p.OIDC.Issuer, p.SAML.MetadataURL))
	if err != nil {
		return nil
	}
	mesh, err := url.Parse(config.Settings.Issuer)
	if err != nil || cmp.Or(u.Port(), "443") != cmp.Or(mesh.Port(), "443") {
		return nil // the proxies do not serve that port
	}

	r := config.Match(strings.ToLower(u.Hostname()), cmp.Or(u.Path, "/"))
	if r == nil || !slices.Contains(r.IdentityProviders, provider) ||
		slices.ContainsFunc(r.Allow, func(rule policy.Item) bool { return rule.Anyone }) {
		return nil
	}
	return r
}
