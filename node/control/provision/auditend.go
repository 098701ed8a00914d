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

// keepEndAfter is how long a node must have stopped before the end of its audit log is written. So a node
// that only restarts causes no commit.
const keepEndAfter = 5 * time.Second

// KeepAuditLogEnds is the leader's task to write into the records of silent nodes how far their audit logs
// reach. The next leader cannot ask these nodes.
func (s *Service) KeepAuditLogEnds(ctx context.Context, v *state.View) error {
	var due []string
	for _, n := range v.Keyring.Nodes {
		if s.endIsDue(n) {
			due = append(due, n.ID)
		}
	}
	var errs []error
	for batch := range slices.Chunk(due, txn.BatchSize) {
		_, err := s.ActConcurrently(ctx, "record the ends of audit logs", func(t *txn.Tx) error {
			t.Upkeep(action.OfNodes)
			for _, id := range batch {
				n, err := t.Node(id)
				if err != nil {
					return err
				}
				n.AuditLogEnd = s.AuditLogEnd(n)
				t.Put(state.PutNode(n))
			}
			return nil
		})
		errs = append(errs, err)
	}
	return errors.Join(errs...)
}

func (s *Service) endIsDue(n *keyring.Node) bool {
	end, kept := s.AuditLogEnd(n), n.AuditLogEnd
	switch {
	case end.Run == kept.Run && end.Size == kept.Size && end.Stored == kept.Stored && end.Closed == kept.Closed:
		return false
	case kept.Closed && !end.Closed: // it runs again: the next leader must not take the old end for the last
		return true
	case !end.Closed && s.Reports.Live(n.ID): // an idle node reports only every few seconds
		return false
	}
	return s.Now().Sub(end.At) >= keepEndAfter && s.mayChange(n.ID+" audit log")
}
