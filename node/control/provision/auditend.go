package provision

import (
	"context"
	"errors"
	"slices"
	"strconv"
	"sync"
	"time"

	"google.golang.org/protobuf/proto"

	"github.com/iapmesh/iapmesh/audit"
	"github.com/iapmesh/iapmesh/audit/action"
	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node/control/txn"
	"github.com/iapmesh/iapmesh/node/state"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// auditEndDelay is how long a node must have been stopped before the leader commits the end position of its
// audit log. The delay avoids a commit when a node merely restarts.
const auditEndDelay = 5 * time.Second

// maxLateNodes is the number of nodes that may be late at the same time before the leader suspects an
// overload. See docs/decisions/0142.
const maxLateNodes = 20

// KeepAuditLogEnds is a leader task that saves the end position of each silent node's audit log in the node's
// record, because the next leader cannot get the position from the node.
//
// While many nodes are late (see isLate), it skips them. MarkSilentNodes then writes their positions together
// with the Silent hint, so a node that reports again before then causes no commit.
func (s *Service) KeepAuditLogEnds(ctx context.Context, v *state.View) error {
	var due []string
	var late []*keyring.Node
	for _, n := range v.Keyring.Nodes {
		switch {
		case s.isLate(n):
			late = append(late, n)
		case s.endIsDue(v, n):
			due = append(due, n.ID)
		}
	}

	if len(late) <= maxLateNodes && s.hasBudget(budgetLate) {
		others := len(due)
		for _, n := range late {
			if s.endIsDue(v, n) {
				due = append(due, n.ID)
			}
		}
		if len(due) > others {
			s.spendBudget(budgetLate)
		}
	}

	var errs []error
	for batch := range slices.Chunk(due, txn.BatchSize) {
		errs = append(errs, s.recordEnds(ctx, batch))
	}
	return errors.Join(errs...)
}

// isLate reports whether a node has stopped reporting without shutting down, and is not yet marked silent. A
// node whose record shows a shutdown is never late, because its restart must be recorded immediately.
func (s *Service) isLate(n *keyring.Node) bool {
	return n.Trusted() && !n.Silent && !s.Reports.Live(n.ID) && !n.AuditLogEnd.Closed && !s.AuditLogEnd(n).Closed
}

func (s *Service) recordEnds(ctx context.Context, ids []string) error {
	_, err := s.ActConcurrently(ctx, "record the ends of audit logs", func(t *txn.Tx) error {
		t.Upkeep(action.OfNodes)
		for _, id := range ids {
			n, err := t.Node(id)
			if err != nil {
				return err
			}
			n.AuditLogEnd = s.AuditLogEnd(n)
			t.Put(state.PutNode(n))
		}
		return nil
	})
	return err
}

func (s *Service) endIsDue(v *state.View, n *keyring.Node) bool {
	end, kept := s.AuditLogEnd(n), n.AuditLogEnd
	switch {
	case end.Run == kept.Run && end.Size == kept.Size && end.Stored == kept.Stored && end.Closed == kept.Closed:
		return false
	// The node has restarted, so the next leader must not treat the old end position as final.
	case kept.Closed && !end.Closed:
		return true
	// The node is still live. It may just be idle, and an idle node reports only every few seconds.
	case !end.Closed && s.Reports.Live(n.ID):
		return false
	// Record the shutdown, so that the next leader does not mistake it for a partition.
	case end.Closed && v.Keyring.LeaveAfter(n) != 0:
		return s.mayChange(n.ID + " audit log")
	}
	return s.Now().Sub(end.At) >= auditEndDelay && s.mayChange(n.ID+" audit log")
}

// CloseAuditLog records the final end position of the audit log of a stopped node that has already left the
// mesh, for example because it was deleted. The position never moves backward, so records that the node has
// reported cannot be retracted.
func (s *Service) CloseAuditLog(ctx context.Context, id string, end *iapmeshv1.AuditLogEnd) error {
	_, err := audit.ParseRun(end.GetRun())
	if err != nil || end.Run == audit.EndOfLog || end.Stored > end.Size || !end.Closed {
		return fault.New(fault.Invalid, "node %s: invalid audit log end position", id)
	}

	// Check the rate limit only once, because Act may retry the transaction.
	allowed := sync.OnceValue(func() bool { return s.mayChange(id + " audit log") })
	_, err = s.Act(ctx, "close the audit log of node "+id, func(t *txn.Tx) error {
		n, err := t.Node(id)
		if err != nil {
			return err
		}

		known, kept := s.AuditLogEnd(n), n.AuditLogEnd
		switch {
		case n.State != keyring.NodeLeft:
			return fault.New(fault.Conflict, "node %s has not left: it is %s", id, n.State)
		case end.Run < known.Run || end.Run == known.Run && end.Size < known.Size:
			return fault.New(fault.Conflict, "node %s has already reported a later end of its audit log", id)
		case kept.Closed && kept.Run == end.Run && kept.Size == end.Size:
			return nil
		case !allowed():
			return fault.New(fault.Unavailable, "node %s changes the end of its audit log too often", id)
		}

		// If the node was removed by its key's leave_after rule, this also confirms its departure.
		left, err := keyring.MarkNodeLeft(*n, "left", t.Now)
		if err != nil {
			return err
		}

		// Never lower the stored count. Otherwise records that an aggregator has lost would look as if the node
		// had never sent them.
		final := proto.CloneOf(end)
		if end.Run == known.Run {
			final.Stored = max(end.Stored, known.Stored)
		}
		s.Reports.HearAuditLogEnd(id, final)
		left.AuditLogEnd = s.AuditLogEnd(n)

		t.Put(state.PutNode(&left))
		recordLeave(t, &left, false)
		return nil
	})
	return err
}

// recordLeave writes the audit record for a node's graceful departure. The record includes the end position
// of the node's audit log, so that the position is still known after a restore that loses the node.
func recordLeave(t *txn.Tx, n *keyring.Node, lossAccepted bool) {
	detail := map[string]string{"node": n.ID, "name": n.Name}
	if lossAccepted {
		detail["reason"] = "the loss of audit records is accepted"
	}
	if end := n.AuditLogEnd; end.Closed {
		detail["run"], detail["records"] = end.Run, strconv.FormatUint(end.Size, 10)
	}
	t.Record(action.Leave, "node/"+n.ID, detail)
}
