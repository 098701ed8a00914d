package resource

import (
	"fmt"

	"github.com/iapmesh/iapmesh/internal/diag"
	"github.com/iapmesh/iapmesh/policy"
)

// closeToAnonymous closes the rules that must not admit callers without a sign-in, and returns their hazards.
func (c *Configuration) closeToAnonymous(r *Route) []Hazard {
	var h Hazard
	var permits []string
	switch editors := c.DelegatedZones[r.Zone]; {
	case r.Gateway() != "" && !r.needsSignIn():
		h, permits = c.anonymousLogin(r)
	case editors != nil && !editors.Public:
		h, permits = c.publicInPrivateZone(r)
	}
	if len(permits) == 0 || c.Accepts(r.Ref(), h.Code) {
		return nil
	}

	h.Resource, h.Closed = r.Ref(), true
	c.Policy.Close(r.Name, policy.Closing{Permits: permits, Code: h.Code,
		Reason:  "callers who have not signed in",
		Callers: func(q *policy.Request) bool { return q.Anonymous }})
	return []Hazard{h}
}

// anonymousLogin finds the permits of an SSH or PostgreSQL route that need no sign-in. The node logs in on
// the caller's behalf, so the server does not ask the caller for a credential either.
func (c *Configuration) anonymousLogin(r *Route) (h Hazard, permits []string) {
	exposure := c.exposure(r)
	permits = sortedSet(append(exposure.Permits(), r.permitsForAnyone()...)) // also those that a deny overrides

	return Hazard{Code: diag.FindingAnonymousLogin, exposure: exposure,
		Problem: fmt.Sprintf("%s: anyone could log in to the %s:// upstream, without a sign-in or any credential",
			r.ruleNames(permits), r.Gateway()),
		Remedy: "allow groups or users instead"}, permits
}

// publicInPrivateZone finds an editor's rules that allow anyone in a zone that is not public. As everywhere
// else, a route is an editor's if editors can change it.
func (c *Configuration) publicInPrivateZone(r *Route) (h Hazard, permits []string) {
	permits = r.permitsForAnyone()
	if len(permits) == 0 || len(c.OwnerOnly(r)) > 0 {
		return h, nil
	}

	return Hazard{Code: diag.FindingZonePublic, OnlyIfEdited: true, // an owner may make the zone private
		Problem: fmt.Sprintf("%s: anyone would get in without a sign-in, although editors.public is false in "+
			"Zone/%s", r.ruleNames(permits), r.Zone),
		Remedy: "allow groups or users instead, or set editors.public in the Zone"}, permits
}

// permitsForAnyone returns the policy IDs of the route's rules that say "anyone: true".
func (r *Route) permitsForAnyone() (ids []string) {
	for i, item := range r.Allow {
		if item.Anyone {
			ids = append(ids, fmt.Sprintf("%s#%d", r.Name, i))
		}
	}
	return ids
}
