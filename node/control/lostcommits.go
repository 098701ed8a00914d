package control

import (
	"cmp"
	"context"
	"errors"
	"slices"

	"google.golang.org/protobuf/proto"

	"github.com/iapmesh/iapmesh/audit/action"
	"github.com/iapmesh/iapmesh/cluster/store"
	"github.com/iapmesh/iapmesh/internal/diag"
	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/internal/revision"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node/control/txn"
	"github.com/iapmesh/iapmesh/node/control/txn/receipt"
	"github.com/iapmesh/iapmesh/node/state"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// MaxHandIn limits the number of denials in one HandIn call, and also in the record of lost commits.
const MaxHandIn = 1000

// HandIn reapplies denials that a control node had committed but the mesh has lost. It follows the same rules
// as a request from an administrator, so a node that the quorum needs cannot be revoked, but the last owner
// can. The call is idempotent. Only control nodes may call it, because a compromised proxy could otherwise
// lock everyone out.
//
// It returns Unavailable if this node is not the leader, or does not know yet whether the quorum needs a
// node. The caller should then retry.
func (c *Controller) HandIn(
	ctx context.Context, node string, req *iapmeshv1.HandInRequest,
) (revision.Revision, error) {
	none := revision.Revision{}
	if err := c.CatchUp(ctx); err != nil {
		return none, err
	}

	// Sync first, because the caller may have noticed an etcd restore before this node did.
	at, err := c.Store.Sync(ctx)
	if err != nil {
		return none, err
	}
	v, err := c.Source.WaitRevision(ctx, at)
	if err != nil {
		return none, err
	}

	if !v.Keyring.IsControl(node) {
		return none, fault.New(fault.Denied,
			"node %s is not a control node and cannot report lost commits", node)
	}
	if len(req.Denials) > MaxHandIn {
		return none, fault.New(fault.Invalid, "report lost commits: %d denials, "+
			"expected at most %d", len(req.Denials), MaxHandIn)
	}

	lost := &iapmeshv1.LostCommits{After: req.After, Until: req.Until}
	var undecided []error
	for i, d := range state.DenialsOf(req.Denials) {
		err := c.denyAgain(ctx, "node/"+node, &d)
		if fault.Is(err, fault.Unavailable) {
			undecided = append(undecided, err)
			continue
		}
		if err != nil {
			req.Denials[i].Problem = err.Error()
		}
		// List a session only on failure, because sessions can be numerous and their IDs mean nothing to
		// administrators.
		if err != nil || d.Kind != keyring.DenySession {
			lost.Denials = append(lost.Denials, req.Denials[i])
		}
	}

	if err := errors.Join(append(undecided, c.recordLost(ctx, lost))...); err != nil {
		return none, err
	}
	if v, err = c.View(); err != nil {
		return none, err
	}
	return v.Revision, nil
}

func (c *Controller) denyAgain(ctx context.Context, by string, d *keyring.Denial) error {
	// Check the stored state, because the view also contains denials that are only in memory.
	if c.Source.Followed().Keyring.Refuses(d) {
		return nil
	}

	d.Reason = cmp.Or(d.Reason, "in force again: the mesh had forgotten it")
	err := c.Provision.Deny(ctx, by, d, nil)
	if fault.CodeOf(err) == diag.ErrorNodeIsLeader && c.StepDown(ctx) == nil {
		return fault.New(fault.Unavailable, "node %s was removed in the lost commits, and hands over", c.NodeID)
	}
	return err
}

// recordLost merges additional lost commits into the record that is awaiting an administrator's review.
func (c *Controller) recordLost(ctx context.Context, more *iapmeshv1.LostCommits) error {
	if !state.RevisionOf(more.After).Before(state.RevisionOf(more.Until)) {
		return nil
	}
	_, err := c.Act(ctx, "keep what was lost", func(t *txn.Tx) error {
		t.Upkeep(action.OfHistory)
		lost, err := t.LostCommits()
		if err != nil {
			return err
		}
		if lost != nil && more.After == nil && len(more.Denials) == 0 &&
			!laterLoss(state.RevisionOf(more.Until), state.RevisionOf(lost.Until)) {
			return nil // the loss is already recorded, and this report adds nothing
		}

		before := proto.CloneOf(lost)
		if lost == nil {
			lost = &iapmeshv1.LostCommits{After: more.After, Until: more.Until, NoticedAt: state.Stamp(t.Now)}
		}

		found := lost.After == nil && !laterLoss(state.RevisionOf(lost.Until), state.RevisionOf(more.Until))
		if found || state.RevisionOf(more.After).Before(state.RevisionOf(lost.After)) {
			lost.After = more.After
		}
		if state.RevisionOf(lost.Until).Before(state.RevisionOf(more.Until)) {
			lost.Until = more.Until
		}

		for _, d := range more.Denials {
			same := func(have *iapmeshv1.Denial) bool { return have.Kind == d.Kind && have.Value == d.Value }
			if i := slices.IndexFunc(lost.Denials, same); i >= 0 {
				lost.Denials[i] = d
			} else if len(lost.Denials) < MaxHandIn {
				lost.Denials = append(lost.Denials, d)
			}
		}

		if before != nil && proto.Equal(before, lost) {
			return nil
		}
		return putLost(t, lost)
	})
	return err
}

func putLost(t *txn.Tx, lost *iapmeshv1.LostCommits) error {
	value, err := proto.Marshal(lost)
	if err != nil {
		return fault.New(fault.Internal, "record lost commits: %w", err)
	}
	t.Put(store.Entry{Key: state.PathLostCommits, Value: value})
	return nil
}

// SettleLostCommits deletes the record of lost commits after an administrator has reviewed it.
func (c *Controller) SettleLostCommits(
	ctx context.Context, _ *iapmeshv1.SettleLostCommitsRequest,
) (*iapmeshv1.SettleLostCommitsResponse, error) {
	if at, done := receipt.Earlier(ctx, nil); done {
		return &iapmeshv1.SettleLostCommitsResponse{Revision: state.RevisionProto(at)}, nil
	}

	at, err := c.Act(ctx, "settle lost commits", func(t *txn.Tx) error {
		lost, err := t.LostCommits()
		if err == nil && lost == nil {
			err = fault.New(fault.NotFound, "there are no lost commits to confirm")
		}
		// Deleting the record now would make the voided access requests valid again.
		if err == nil && len(t.View.VoidAccessRequests()) > 0 {
			err = fault.New(fault.Unavailable, "the leader is still ending memberships: try again")
		}

		t.Delete(state.PathLostCommits)
		detail := map[string]string{"until": state.RevisionOf(lost.GetUntil()).String()}
		// If After is set, the lost denials were recovered. Record it, so that later leaders can skip them.
		if lost.GetAfter() != nil {
			detail["after"] = state.RevisionOf(lost.After).String()
		}
		t.Record(action.SettleLostCommits, txn.Caller(ctx), detail)
		receipt.Checkpoint(ctx)
		return err
	})
	if err != nil {
		return nil, err
	}
	return &iapmeshv1.SettleLostCommitsResponse{Revision: state.RevisionProto(at)}, nil
}
