package state

import (
	"slices"
	"time"

	"github.com/iapmesh/iapmesh/internal/identity"
	"github.com/iapmesh/iapmesh/node/resource"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// WhyInactive says why a membership gives no access although its time is not over; empty if it does. It
// counts again if the reason goes away in time. member is the requester as their provider last described
// them; nil if that is not known.
func (v *View) WhyInactive(r *iapmeshv1.AccessRequest, member *identity.Identity) string {
	toldAll := func(route *resource.Route) bool { return route.Assertion.Groups == "all" }
	switch {
	case member != nil && !v.Config.MayAsk(member, r.Group):
		return "the user is no longer among the group's requesters"
	case len(v.Config.RoutesOf(r.Group)) == 0 && !slices.ContainsFunc(v.Config.Routes, toldAll):
		return "no route names the group"
	}
	return ""
}

// ApprovedBy selects the memberships in force that somebody has approved for another user.
func ApprovedBy(
	all []*iapmeshv1.AccessRequest, now time.Time, is func(approver *iapmeshv1.AccessPerson) bool,
) (found []*iapmeshv1.AccessRequest) {
	for _, r := range all {
		if IsInForce(r, now) && !r.SelfApproved && slices.ContainsFunc(Approvers(r), is) {
			found = append(found, r)
		}
	}
	return found
}
