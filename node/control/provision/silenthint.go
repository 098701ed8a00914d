package provision

import (
	"context"
	"errors"
	"slices"
	"time"

	"github.com/iapmesh/iapmesh/internal/action"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node/control/txn"
	"github.com/iapmesh/iapmesh/node/state"
)

// markEarlier is how much earlier a node is marked if a commit is made anyway. So nodes that fall silent one
// after another cause one round of commits in this time, not one each.
const markEarlier = 10 * time.Second

// MarkSilentNodes is the leader's task to set Node.Silent, and to take it away from nodes that report. A new
// leader keeps the hints that it finds.
func (s *Service) MarkSilentNodes(ctx context.Context, v *state.View) error {
	_, leadingSince := s.Leading()
	now := s.Clock.Confirmed()
	var change []string
	due := false
	for _, n := range v.Keyring.Nodes {
		if !n.Trusted() || n.Silent != s.Reports.Live(n.ID) {
			continue
		}
		silence := now.Sub(s.silentSince(n, leadingSince))
		if n.Silent || silence >= keyring.SilentAfter-markEarlier {
			change = append(change, n.ID)
			due = due || n.Silent || silence >= keyring.SilentAfter
		}
	}
	if !due {
		return nil
	}
	var errs []error
	for batch := range slices.Chunk(change, txn.BatchSize) {
		errs = append(errs, s.markSilent(ctx, batch))
	}
	return errors.Join(errs...)
}

func (s *Service) markSilent(ctx context.Context, ids []string) error {
	_, err := s.ActConcurrently(ctx, "mark silent nodes", func(t *txn.Tx) error {
		t.Upkeep(action.OfNodes)
		for _, id := range ids {
			n, err := t.Node(id)
			if err != nil {
				return err
			}
			if silent := !s.Reports.Live(id); n.Trusted() && n.Silent != silent {
				n.Silent = silent
				t.Put(state.PutNode(n))
			}
		}
		return nil
	})
	return err
}
