package provision

import (
	"context"
	"slices"
	"time"

	"github.com/iapmesh/iapmesh/internal/identity"
	"github.com/iapmesh/iapmesh/internal/revision"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node/control/txn"
	"github.com/iapmesh/iapmesh/node/internal/operation"
	"github.com/iapmesh/iapmesh/node/state"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// approvedBy returns the IDs of the memberships in force that were approved or extended by a revoked user,
// or by an account with a blocked address of that user.
func approvedBy(v *state.View, r *keyring.Revocation, now time.Time) (ids []string) {
	isUser := func(p *iapmeshv1.AccessPerson) bool {
		who := &identity.Identity{Subject: p.GetSubject(), Email: p.GetEmail()}
		return who.Subject == r.Value || r.Block && slices.ContainsFunc(r.Addresses.List(),
			func(a keyring.BlockedAddress) bool { return a.Matches(r.Value, who) })
	}

	for _, request := range state.ApprovedBy(v.AccessRequests(), now, isUser) {
		ids = append(ids, request.Id)
	}
	return ids
}

// orderEndOfApprovals adds an operation to the revocation of a user. Package grants carries it out.
func orderEndOfApprovals(t *txn.Tx, r *keyring.Revocation, by string) error {
	ids := approvedBy(t.View, r, t.Now)
	if len(ids) == 0 {
		return nil
	}

	op := operation.New(t, operation.EndApproved, by, r.Value)
	op.Items, op.Reason = ids, "one of its approvers, "+r.Value+", was revoked"
	op.Command = []string{"revoke", "user", r.Value, "--end-approved"}
	return operation.Put(t, op)
}

// approvalsWait bounds how long the answer to a revocation waits for memberships to end. The revocation is
// committed by then, so it must not look failed.
const approvalsWait = 5 * time.Second

// awaitEndOfApprovals returns which of the memberships that a revoked user approved have ended, and a
// revision that includes their end and the revocation.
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
