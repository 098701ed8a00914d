package provision

import (
	"cmp"
	"context"
	"errors"
	"slices"
	"time"

	"github.com/iapmesh/iapmesh/audit/action"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node/control/txn"
	"github.com/iapmesh/iapmesh/node/state"
)

// markEarlier is how much earlier than usual a node may be marked silent if a commit is being made anyway.
// Nodes that go silent within this interval then share one round of commits.
const markEarlier = 10 * time.Second

// MarkSilentNodes is a leader task that sets the Node.Silent hint on nodes that have stopped reporting, and
// clears it when they report again. A new leader keeps the existing hints.
func (s *Service) MarkSilentNodes(ctx context.Context, v *state.View) error {
	silent, returned := s.outdatedHints(v)
	var errs []error

	// Clear the hints of all returned nodes together, because other proxies avoid these nodes until then. Their
	// number is limited by the rate at which they were marked.
	if len(returned) > 0 && s.spendBudget(budgetReturned) {
		for batch := range slices.Chunk(returned, txn.BatchSize) {
			errs = append(errs, s.markSilent(ctx, batch))
		}
	}

	for batch := range slices.Chunk(silent, txn.BatchSize) {
		if !s.spendBudget(budgetSilent) {
			break
		}
		errs = append(errs, s.markSilent(ctx, batch))
	}
	return errors.Join(errs...)
}

// outdatedHints returns the nodes to mark as silent, and the marked nodes that are reporting again. Silent
// nodes are sorted by longest silence first, so that slow nodes cannot delay the marking of dead nodes.
func (s *Service) outdatedHints(v *state.View) (silent, returned []string) {
	_, leadingSince := s.Leading()
	now := s.Clock.Confirmed()
	silence := map[string]time.Duration{}
	for _, n := range v.Keyring.TrustedNodes() {
		switch live := s.Reports.Live(n.ID); {
		case n.Silent && live:
			returned = append(returned, n.ID)
		case !n.Silent && !live:
			if d := now.Sub(s.silentSince(n, leadingSince)); d >= keyring.SilentAfter-markEarlier {
				silent, silence[n.ID] = append(silent, n.ID), d
			}
		}
	}

	slices.SortFunc(silent, func(a, b string) int { return cmp.Compare(silence[b], silence[a]) })
	if len(silent) == 0 || silence[silent[0]] < keyring.SilentAfter {
		return nil, returned
	}
	return silent, returned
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
				n.Silent, n.AuditLogEnd = silent, s.AuditLogEnd(n)
				t.Put(state.PutNode(n))
			}
		}
		return nil
	})
	return err
}
