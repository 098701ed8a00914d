package control

import (
	"context"

	"github.com/iapmesh/iapmesh/audit/action"
	"github.com/iapmesh/iapmesh/internal/revision"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node/control/txn"
	"github.com/iapmesh/iapmesh/node/state"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// noteMissingCommits records that a node has seen a commit that the leader does not have, so that status
// shows a warning until an administrator confirms it. The report cannot be verified and the node may be
// compromised, so the report never applies a denial and is accepted only once per term.
func (c *Controller) noteMissingCommits(ctx context.Context, v *state.View) error {
	began, err := c.Inherited(ctx)
	if err != nil {
		return err
	}

	for _, n := range v.Keyring.Nodes {
		report, _ := c.Reports.Get(n.ID)
		if !n.Trusted() || c.reportedMissing[n.ID] == began.Term {
			continue
		}

		for _, at := range []*iapmeshv1.Revision{report.GetRevision(), report.GetReplaced()} {
			seen := state.RevisionOf(at)
			missing, err := c.lacksCommit(ctx, v, began, seen)
			if err != nil {
				return err
			}
			if !missing {
				continue
			}

			if err := c.recordMissing(ctx, n, seen); err != nil {
				return err
			}
			c.reportedMissing[n.ID] = began.Term
			c.Logger.Warn("a node has seen a revision that the leader does not have: commits may be lost",
				"reporter", n.Name, "seen", seen.Exact())
			break
		}
	}
	return nil
}

// lacksCommit reports whether a revision that a node has seen is certainly not in the leader's history.
func (c *Controller) lacksCommit(
	ctx context.Context, v *state.View, began txn.Inherited, seen revision.Revision,
) (bool, error) {
	switch {
	case seen.Epoch != v.Revision.Epoch: // a restore or migration has replaced the history
		return false, nil
	// A new leader starts with all commits from earlier terms.
	case seen.Term != 0 && seen.Term < uint64(began.Term):
		last := began.Revision
		return last.Epoch == seen.Epoch && (last.Before(seen) || last.Index < seen.Index), nil
	case !v.Revision.Before(seen):
		return false, nil
	}
	latest, err := c.Store.Sync(ctx) // the node may just be ahead of the leader's own view
	return err == nil && latest.Before(seen), err
}

// recordMissing stores a record of lost commits that has no After revision, because only the end of the loss
// is known. It leaves the existing record unchanged if that record already covers this loss.
func (c *Controller) recordMissing(ctx context.Context, by *keyring.Node, seen revision.Revision) error {
	_, err := c.Act(ctx, "keep that commits may be lost", func(t *txn.Tx) error {
		t.Record(action.NoteMissingCommits, "leader",
			map[string]string{"node": by.ID, "name": by.Name, "seen": seen.Exact()})
		lost, err := t.LostCommits()
		if err != nil || lost != nil && !laterLoss(seen, state.RevisionOf(lost.Until)) {
			return err
		}
		return putLost(t, &iapmeshv1.LostCommits{Until: state.RevisionProto(seen), NoticedAt: state.Stamp(t.Now),
			Denials: lost.GetDenials()})
	})
	return err
}

// laterLoss reports whether lost commit a was made by a later leader than lost commit b. It ignores the
// index, because nodes may have seen different commits from the same loss.
func laterLoss(a, b revision.Revision) bool {
	a.Index, b.Index = 0, 0
	return b.Before(a)
}
