package console

import (
	"fmt"
	"slices"

	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/internal/identity"
	"github.com/iapmesh/iapmesh/node/state"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// The block of an approver leaves the memberships that they approved. So its page names them, and can end
// them.

// endApproved stands before the account in the button that also ends them. No account begins with it.
const endApproved = "end-approved:"

// withApprovals completes a way to block an account. If that has approved memberships, there is a second way.
func (v *visit) withApprovals(block way, c candidate) []way {
	approved := state.ApprovedBy(v.view.AccessRequests(), v.cfg.Now(), c.approver)
	if len(approved) == 0 {
		return []way{block}
	}
	var names []string
	for _, r := range approved {
		names = append(names, fmt.Sprintf("%s in %s%s", personName(r.Requester), identity.TemporaryPrefix, r.Group))
	}
	memberships, some := count(len(approved), "membership"), printable(list(names))
	both := way{Title: block.Title + " and its approvals",
		For: "Choose this if the account may be compromised.",
		Effects: append(slices.Clone(block.Effects),
			cell{State: bad, Text: capital(memberships) + " that it approved or extended " +
				agree(len(approved), "ends", "end") + ", with all extensions: " + some + "."}),
		Button: &action{Do: endApproved + c.subject, Class: final, Text: "Block the account, end " + memberships}}
	block.Effects = append(block.Effects, cell{State: warning,
		Text: capital(memberships) + " that it approved or extended " + agree(len(approved), "stays", "stay") +
			": " + some + "."})
	return []way{block, both}
}

func (c candidate) approver(p *iapmeshv1.AccessPerson) bool { return p.GetSubject() == c.subject }

// endApprovedBy ends the memberships that a blocked account has approved, and returns the last change. It
// asks the leader, who knows the last approval before the block.
func (v *visit) endApprovedBy(account string, last *iapmeshv1.Rollout) (*iapmeshv1.Rollout, error) {
	all, err := ask(v, iapmeshv1.NewMembershipServiceClient, iapmeshv1.MembershipServiceClient.ListMemberships,
		&iapmeshv1.ListMembershipsRequest{})
	if err != nil {
		return nil, err
	}
	for _, r := range state.ApprovedBy(all.Requests, state.Time(all.At), candidate{subject: account}.approver) {
		resp, err := v.deleteMembership(r.Id, "one of its approvers, "+account+", was blocked")
		if fault.Is(err, fault.Conflict) { // its time has just run out
			continue
		}
		if err != nil {
			return nil, err
		}
		last = resp.Rollout
	}
	return last, nil
}
