package provision

import (
	"context"
	"slices"
	"time"

	"github.com/iapmesh/iapmesh/internal/identity"
	"github.com/iapmesh/iapmesh/internal/revision"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node/control/txn"
	"github.com/iapmesh/iapmesh/node/control/txn/operation"
	"github.com/iapmesh/iapmesh/node/state"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// approvedBy returns the IDs of the active memberships that were approved or extended by a revoked user, or
// by an account that has one of the user's blocked email addresses.
func approvedBy(v *state.View, r *keyring.Revocation, now time.Time) (ids []string) {
	isUser := func(p *iapmeshv1.AccessPerson) bool {
		who := &identity.Identity{Subject: p.GetSubject(), Email: p.GetEmail()}
		return who.Subject == r.Value || r.Block && slices.ContainsFunc(r.Addresses.List(),
			func(a keyring.BlockedAddress) bool { return a.Matches(who) })
	}

	for _, request := range state.ApprovedBy(v.AccessRequests(), now, isUser) {
		ids = append(ids, request.Id)
	}
	return ids
}

// scheduleEndOfApprovals adds an operation to t that ends the memberships approved by a revoked user. Package
// grants executes the operation.
func scheduleEndOfApprovals(t *txn.Tx, r *keyring.Revocation, by string) error {
	ids := approvedBy(t.View, r, t.Now)
	if len(ids) == 0 {
		return nil
	}

	op := operation.New(t, operation.EndApproved, by, r.Value)
	op.Items, op.Reason = ids, "one of its approvers, "+r.Value+", was revoked"
	op.Command = []string{"revoke", "user", r.Value, "--end-approved"}
	return operation.Put(t, op)
}

// approvalsWait limits how long a revocation request waits for memberships to end. The revocation is already
// committed by then, so the request must not time out and appear to have failed.
const approvalsWait = 5 * time.Second

// awaitEndOfApprovals waits up to approvalsWait for the given memberships to end. It returns the IDs of the
// memberships that have ended, and a revision that includes both their end and the user's revocation.
func (s *Service) awaitEndOfApprovals(ctx context.Context, ids []string) ([]string, revision.Revision) {
	endedIn := func(v *state.View) []string {
		return slices.DeleteFunc(slices.Clone(ids), func(id string) bool {
			request := v.AccessRequest(id)
			return request != nil && state.IsInForce(request, s.Now())
		})
	}

	ctx, cancel := context.WithTimeout(ctx, approvalsWait)
	defer cancel()
	_, _ = s.Source.Wait(ctx, func(v *state.View) bool { return len(endedIn(v)) == len(ids) })

	v := s.Source.Load()
	return endedIn(v), v.Revision
}
