// Package crossroute detects the expected effects that a change to one route has on other routes, so that the
// preview can report them. TestChangingOneRouteDoesNotDisruptOtherRoutes, in package integration, searches
// for unreported effects. Package stalegroups handles the effects of naming a group.
package crossroute

import (
	"fmt"
	"maps"
	"slices"

	"github.com/iapmesh/iapmesh/internal/diag"
	"github.com/iapmesh/iapmesh/internal/diag/finding"
	"github.com/iapmesh/iapmesh/internal/text/phrase"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node/resource"
)

// The maximum number of affected routes to list in a finding's text and in its objects.
const (
	maxNamed   = 5
	maxObjects = 100
)

// Change is a configuration change that has not been committed yet.
type Change struct {
	Before, After *resource.Configuration
	Nodes         []*keyring.Node // the trusted nodes
}

// Findings returns the effects on other routes. Each finding lists the route that causes the effect, and then
// the affected routes. No finding names a user, a key or a node.
func (c Change) Findings() finding.List {
	if c.Before.Digest == c.After.Digest {
		return nil
	}
	return slices.Concat(c.claimHeaders(), c.assertionHeaders(), c.accountClaims(), c.selectors())
}

func (c Change) edits(ref resource.Ref) bool {
	return c.Before.Document(ref).Hash != c.After.Document(ref).Hash
}

// routes returns the names of the routes in c.After for which match returns true.
func (c Change) routes(match func(*resource.Route) bool) (names []string) {
	for _, r := range c.After.Routes {
		if match(r) {
			names = append(names, r.Name)
		}
	}
	return names
}

// warn returns one finding, or none if no route is affected.
func warn(cause *resource.Route, affected []string, effect string) finding.List {
	if len(affected) == 0 {
		return nil
	}

	others := slices.DeleteFunc(slices.Clone(affected), func(name string) bool { return name == cause.Name })
	listed := others[:min(len(others), maxObjects)]
	return finding.List{{
		Code: diag.FindingOtherRoutes,
		Text: fmt.Sprintf("%s: this change affects %s %s: %s", cause.Ref(), phrase.Noun(len(affected), "route"),
			phrase.Some(affected, maxNamed), effect),
		Objects:    append([]string{diag.Route.Ref(cause.Name)}, diag.Route.Refs(listed...)...),
		Incomplete: len(listed) < len(others),
	}}
}

// accountClaims warns if the change alters which identity provider claims are stored in sessions for personal
// SSH accounts. That list of claims is part of the provider's digest, so changing it breaks the sign-ins that
// are in progress (see idpclient.SpecDigest).
func (c Change) accountClaims() (out finding.List) {
	for _, name := range slices.Sorted(maps.Keys(c.After.Providers)) {
		before, after := c.Before.Providers[name], c.After.Providers[name]
		if before == nil || slices.Equal(before.AccountClaims(), after.AccountClaims()) {
			continue
		}

		all := slices.Concat(c.After.Routes, c.Before.Routes)
		cause := slices.IndexFunc(all, func(r *resource.Route) bool {
			return r.HasPersonalAccounts() && r.SSH.PersonalAccounts.Provider == name &&
				r.SSH.PersonalAccounts.Claim != "" && c.edits(r.Ref())
		})
		if cause < 0 {
			continue
		}

		affected := c.routes(func(r *resource.Route) bool { return r.Takes(name) && !c.edits(r.Ref()) })
		out = append(out, warn(all[cause], affected, "ssh.personal_accounts.claim changes which claims are "+
			"read from "+name+", so users who are signing in at that moment must start over. Existing sessions "+
			"continue")...)
	}
	return out
}

// selectors warns if some proxies stop accepting the sign-ins of others. A proxy accepts a sign-in only from
// a proxy whose route selector covers all of its own routes (docs/decisions/0012).
func (c Change) selectors() finding.List {
	accepting, issuing := map[string]bool{}, map[string]bool{}
	for _, n := range c.Nodes {
		if !n.HasRole(keyring.RoleProxy) {
			continue
		}
		accepting[n.RouteSelector] = true
		if n.RouteSelector != "" && !n.Private { // users cannot sign in at a private proxy
			issuing[n.RouteSelector] = true
		}
	}

	edited := slices.DeleteFunc(slices.Clone(c.After.Routes),
		func(r *resource.Route) bool { return !c.edits(r.Ref()) })
	// broken maps each edited route to the selectors of the proxies that stop accepting some sign-ins because
	// of it.
	broken := map[*resource.Route][]string{}
	for issuer := range issuing {
		for selector := range accepting {
			uncovered := func(r *resource.Route) bool { return r.Selected(selector) && !r.Selected(issuer) }
			if i := slices.IndexFunc(edited, uncovered); i >= 0 && !slices.ContainsFunc(c.Before.Routes, uncovered) {
				broken[edited[i]] = append(broken[edited[i]], selector)
			}
		}
	}

	var out finding.List
	for _, cause := range edited {
		if len(broken[cause]) == 0 {
			continue
		}

		affected := c.routes(func(r *resource.Route) bool {
			return len(r.IdentityProviders) > 0 && !c.edits(r.Ref()) && slices.ContainsFunc(broken[cause], r.Selected)
		})
		out = append(out, warn(cause, affected, "the route selector of some proxies does not cover "+cause.Name+
			", so the proxies that serve it stop accepting and renewing sign-ins from them. Make sure that the "+
			"proxies behind the sign-in host select every route")...)
	}
	return out
}
