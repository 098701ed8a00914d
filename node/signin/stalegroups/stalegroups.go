// Package stalegroups determines when a session's groups must be fetched from the identity provider again.
// For a user with many groups, the session holds only the groups that policies named when it was issued. A
// group that is named later is stale: the user may or may not be a member (docs/decisions/0026).
//
// Policies already fail closed on stale groups. The gate and the sign-in host share this package, so that the
// sign-in host never issues a session that the gate has just sent back for renewal.
package stalegroups

import (
	"time"

	"github.com/iapmesh/iapmesh/internal/identity"
	"github.com/iapmesh/iapmesh/node/resource"
	"github.com/iapmesh/iapmesh/node/state"
)

// Outdated reports whether the user's groups were filtered down to the groups named by a different set of
// policies than the current one. If not, none of the user's groups is stale.
func Outdated(view *state.View, who *identity.Identity) bool {
	return who.GroupsAmong != "" && view.Config.Policy.GroupsOutdated(who.Provider(), who.GroupsAmong)
}

// Anywhere reports whether any group that the policies name is stale for the user.
func Anywhere(view *state.View, who *identity.Identity) bool {
	set := view.Config.Policy
	return Outdated(view, who) && set.HasStaleGroup(who, set.Groups(who.Provider()))
}

// AtRoute reports whether a stale group could change a decision at a route.
func AtRoute(view *state.View, who *identity.Identity, route *resource.Route, now time.Time) bool {
	if !Outdated(view, who) {
		return false
	}

	c := view.Config
	for name := range c.TemporaryGroups {
		named := c.Policy.Matched(route.Name, []string{identity.TemporaryPrefix + name})
		if len(named) > 0 && mayBeRequester(c, who, name) {
			return true
		}
	}
	return c.Policy.HasStaleGroupAt(who, route.Name) || HidesRestriction(view, who, now)
}

// AtHost is like AtRoute for all routes of a host, because they share a cookie and one route's rules can
// apply to another's paths.
func AtHost(view *state.View, who *identity.Identity, host string, now time.Time) bool {
	return Outdated(view, who) &&
		view.Config.HasRoute(host, func(r *resource.Route) bool { return AtRoute(view, who, r, now) })
}

// ForRequests reports whether a stale group could let the user request or approve temporary access.
func ForRequests(view *state.View, who *identity.Identity) bool {
	if !Outdated(view, who) {
		return false
	}

	c := view.Config
	for name, g := range c.TemporaryGroups {
		if mayBeRequester(c, who, name) || !c.MayApprove(who, name) && c.Policy.HasStaleGroup(who, g.Approvers) {
			return true
		}
	}
	return false
}

// HidesRestriction reports whether the user may be in a temporary group that restricts access. A membership
// is valid only while the user is among the group's requesters, and a stale group makes that uncertain.
func HidesRestriction(view *state.View, who *identity.Identity, now time.Time) bool {
	if !Outdated(view, who) {
		return false
	}

	for _, r := range view.AccessRequestsOf(who.Subject) {
		if state.IsInForce(r, now) && view.Config.Policy.RestrictsGroup(identity.TemporaryPrefix+r.Group) &&
			mayBeRequester(view.Config, who, r.Group) {
			return true
		}
	}
	return false
}

func mayBeRequester(c *resource.Configuration, who *identity.Identity, name string) bool {
	g := c.TemporaryGroups[name]
	return g != nil && !c.MayAsk(who, name) && c.Policy.HasStaleGroup(who, g.Requesters)
}
