package access

import (
	"maps"
	"slices"
	"strings"
	"time"

	"google.golang.org/protobuf/types/known/durationpb"

	"github.com/iapmesh/iapmesh/internal/identity"
	"github.com/iapmesh/iapmesh/node/resource"
	"github.com/iapmesh/iapmesh/node/signin/directory"
	"github.com/iapmesh/iapmesh/policy"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// An access review must also count the users who have no access now but can obtain it without an
// administrator.

// offers lists the temporary groups through which a user can get access, each as temporary/NAME.
type offers struct {
	atOnce, onApproval []string
	together           bool // true if no single group is sufficient
}

// text returns a suffix for the reason why a user has no access, which lists the groups that they can
// activate or request.
func (o offers) text() (text string) {
	or := " or "
	if o.together {
		or = " and "
	}
	if len(o.atOnce) > 0 {
		text += "; they can activate " + strings.Join(o.atOnce, or) + " immediately, without approval"
	}
	if len(o.onApproval) > 0 {
		text += "; they can request " + strings.Join(o.onApproval, or)
	}
	return text
}

// offers returns the temporary groups that would give the sender of a request more access than they have
// without any, at any time and for any method, path or account.
func (a *evaluator) offers(route *resource.Route, r policy.Request) (out offers) {
	requestable := a.config.Askable(&r.Principal, route.Name)
	if r.Anonymous || len(requestable) == 0 {
		return out
	}

	accessWith := func(groups ...string) policy.Access {
		r.Principal.Temporary = groups
		return a.answer(route, &r)
	}
	baseline := accessWith()
	useful := slices.DeleteFunc(slices.Clone(requestable),
		func(g string) bool { return !addsTo(accessWith(g), baseline) })
	if len(useful) == 0 && addsTo(accessWith(requestable...), baseline) { // a policy requires several groups
		useful, out.together = requestable, true
	}

	for _, group := range useful {
		if temporaryGroup(a.config, group).SelfApproval {
			out.atOnce = append(out.atOnce, group)
		} else {
			out.onApproval = append(out.onApproval, group)
		}
	}
	if out.together && !addsTo(accessWith(out.atOnce...), baseline) {
		out.atOnce, out.onApproval = nil, useful
	}
	return out
}

// addsTo reports whether extended grants more than baseline: it has an additional permit or lacks one of
// the forbids.
func addsTo(extended, baseline policy.Access) bool {
	hasMore := func(terms, others []policy.Term) bool {
		return slices.ContainsFunc(terms, func(t policy.Term) bool {
			return !slices.ContainsFunc(others, func(other policy.Term) bool {
				return other.Policy == t.Policy && slices.Equal(other.When, t.When)
			})
		})
	}
	return len(extended.Allow) > 0 && (hasMore(extended.Allow, baseline.Allow) ||
		hasMore(baseline.Deny, extended.Deny))
}

// temporaryGroups returns the temporary groups that the policies of a route name.
func (a *evaluator) temporaryGroups(route *resource.Route) (groups []*iapmeshv1.AccessGroup) {
	for _, name := range slices.Sorted(maps.Keys(a.config.TemporaryGroups)) {
		if len(a.config.Policy.Matched(route.Name, []string{identity.TemporaryPrefix + name})) > 0 {
			groups = append(groups, GroupOf(a.config.TemporaryGroups[name]))
		}
	}
	return groups
}

// onRequest lists the users who can request access to a route, starting with those who need no approval.
func onRequest(users []*directory.Entry, outcomeOf func(int) *outcome, p *page) *iapmeshv1.AccessOnRequest {
	out := &iapmeshv1.AccessOnRequest{}
	list := func(cursor *directory.Position, e *directory.Entry, o *outcome) {
		if last := p.accept(cursor, len(out.Requesters), e); last != nil {
			out.Requesters = append(out.Requesters, &iapmeshv1.AccessRequester{Subject: e.Subject, Email: e.Email,
				AtOnce: o.offers.atOnce, OnApproval: o.offers.onApproval, HasAccess: o.allowed(),
				SignedInAt: last.SignedInAt})
		}
	}

	for i, e := range users {
		if o := outcomeOf(i); len(o.offers.atOnce) > 0 {
			out.WithoutApproval++
			list(&p.cursors.AtOnce, e, o)
		}
	}
	for i, e := range users {
		if o := outcomeOf(i); len(o.offers.atOnce) == 0 && len(o.offers.onApproval) > 0 {
			out.WithApproval++
			list(&p.cursors.OnApproval, e, o)
		}
	}
	return out
}

// GroupOf converts a temporary group to the form used in an access review.
func GroupOf(g *resource.TemporaryGroup) *iapmeshv1.AccessGroup {
	out := &iapmeshv1.AccessGroup{Name: identity.TemporaryPrefix + g.Name, Requesters: g.Requesters,
		Approvers: g.Approvers, Approvals: uint32(max(g.Approvals, 1)), Max: durationpb.New(time.Duration(g.Max))}
	if g.SelfApproval {
		out.Approvals = 0
	}
	return out
}
