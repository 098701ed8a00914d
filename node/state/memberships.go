package state

import (
	"slices"
	"time"

	"github.com/iapmesh/iapmesh/internal/identity"
	"github.com/iapmesh/iapmesh/node/resource"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// WhyInactive returns the reason why an unexpired membership grants no access, or "" if it is active. The
// membership becomes active again if the reason goes away before it expires. member holds the requester's
// identity in each of their sessions, and at least one must be among the group's requesters. If member is
// empty, that check is skipped.
func (v *View) WhyInactive(r *iapmeshv1.AccessRequest, member ...identity.Identity) string {
	mayAsk := func(who identity.Identity) bool { return v.Config.MayAsk(&who, r.Group) }
	toldAll := func(route *resource.Route) bool { return route.Assertion.Groups == "all" }
	switch {
	case len(member) > 0 && !slices.ContainsFunc(member, mayAsk):
		return "the user is no longer among the group's requesters"
	case len(v.Config.RoutesOf(r.Group)) == 0 && !slices.ContainsFunc(v.Config.Routes, toldAll):
		return "no route names the group"
	}
	return ""
}

// ApprovedBy returns the active memberships that were approved or extended for another user by an approver
// who matches the given predicate. A membership ends as a whole, so each is represented by its
// longest-lasting request, regardless of who approved that request.
func ApprovedBy(
	all []*iapmeshv1.AccessRequest, now time.Time, is func(approver *iapmeshv1.AccessPerson) bool,
) (found []*iapmeshv1.AccessRequest) {
	longest, approved := map[[2]string]*iapmeshv1.AccessRequest{}, map[[2]string]bool{}
	keyOf := func(r *iapmeshv1.AccessRequest) [2]string { return [2]string{r.Requester.GetSubject(), r.Group} }

	for _, r := range all {
		if !IsInForce(r, now) {
			continue
		}
		key := keyOf(r)
		approved[key] = approved[key] || !r.SelfApproved && slices.ContainsFunc(Approvers(r), is)
		if Time(r.EndsAt).After(Time(longest[key].GetEndsAt())) {
			longest[key] = r
		}
	}

	for _, r := range all {
		if approved[keyOf(r)] && longest[keyOf(r)] == r {
			found = append(found, r)
		}
	}
	return found
}
