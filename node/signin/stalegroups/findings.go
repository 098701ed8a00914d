package stalegroups

import (
	"maps"
	"slices"

	"github.com/iapmesh/iapmesh/internal/diag"
	"github.com/iapmesh/iapmesh/internal/diag/finding"
	"github.com/iapmesh/iapmesh/internal/identity"
	"github.com/iapmesh/iapmesh/internal/text/phrase"
	"github.com/iapmesh/iapmesh/node/resource"
	"github.com/iapmesh/iapmesh/node/state"
	"github.com/iapmesh/iapmesh/policy"
)

const maxListedRoutes = 5

// Change is a new configuration that has not been committed yet.
type Change struct {
	View   *state.View
	Next   *resource.Configuration
	Edited []resource.Ref
	Users  func() ([]identity.Identity, error) // called only if the change names or drops a group
}

// Findings warns if adding or removing a reference to a group affects users with many groups on routes that
// the change does not edit. Their sessions may be interrupted, or an application may receive different
// groups.
func (c Change) Findings() (interruptions, assertedGroups finding.List) {
	providers := slices.DeleteFunc(slices.Sorted(maps.Keys(c.Next.Providers)), func(name string) bool {
		return c.View.Config.Providers[name] == nil ||
			c.View.Config.Policy.GroupsDigest(name) == c.Next.Policy.GroupsDigest(name)
	})
	if len(providers) == 0 {
		return nil, nil
	}

	users, err := c.Users()
	if err != nil {
		return finding.List{finding.New(diag.FindingNotChecked,
			"the effect on users with many groups was not checked: "+err.Error())}, nil
	}

	for _, provider := range providers {
		if sessions := c.filteredSessions(users, provider); len(sessions) > 0 {
			interrupted, asserted := c.findingsFor(provider, sessions)
			interruptions, assertedGroups = append(interruptions, interrupted...), append(assertedGroups, asserted...)
		}
	}
	return interruptions, assertedGroups
}

// filteredSessions returns sample identities for the provider's users whose groups were filtered to those
// that the policies named. There is one identity, without groups, for each distinct filter.
func (c Change) filteredSessions(users []identity.Identity, provider string) []identity.Identity {
	distinct := map[string]identity.Identity{}
	for _, who := range users {
		if who.Provider() == provider &&
			(Outdated(c.View, &who) || c.Next.Policy.GroupsOutdated(provider, who.GroupsAmong)) {
			distinct[who.GroupsAmong] = identity.Identity{Subject: who.Subject, GroupsAmong: who.GroupsAmong}
		}
	}
	return slices.Collect(maps.Values(distinct))
}

func (c Change) findingsFor(
	provider string, sessions []identity.Identity,
) (interruptions, assertedGroups finding.List) {
	edited := map[resource.Ref]bool{}
	var objects []string
	for _, ref := range c.Edited {
		edited[ref] = true
		objects = append(objects, finding.Object(ref.String()))
	}

	var interrupted, asserted []string
	for _, r := range c.Next.Routes {
		if edited[r.Ref()] || !r.Takes(provider) {
			continue
		}

		before, after := restricting(c.View.Config.Policy, r), restricting(c.Next.Policy, r)
		if slices.ContainsFunc(sessions, func(who identity.Identity) bool {
			return c.Next.Policy.HasStaleGroup(&who, after) && !c.View.Config.Policy.HasStaleGroup(&who, before)
		}) {
			interrupted = append(interrupted, r.Name)
		}
		if r.Assertion.Groups == "all" {
			asserted = append(asserted, r.Name)
		}
	}

	warn := func(routes []string, effect string) (out finding.List) {
		if len(routes) > 0 {
			text := "this change names or drops a group of " + provider + ". Some users are in so many groups " +
				"that their sessions hold only the named groups. On " + phrase.Noun(len(routes), "route") + " " +
				phrase.Some(routes, maxListedRoutes) + ", " + effect
			out = append(out,
				finding.New(diag.FindingOtherRoutes, text, slices.Concat(objects, diag.Route.Refs(routes...))...))
		}
		return out
	}

	interruptions = warn(interrupted, "their open connections may close and they may have to sign in again, "+
		"because a deny or a Cedar policy uses a group that these sessions have no record of")
	assertedGroups = warn(asserted,
		"assertion.groups is all, so the application may receive different groups for these users")
	return interruptions, assertedGroups
}

// restricting returns the groups whose membership may deny access to a route.
func restricting(set *policy.Set, r *resource.Route) []string {
	return slices.DeleteFunc(set.Interacting(r.Name), func(g string) bool { return !set.RestrictsGroup(g) })
}
