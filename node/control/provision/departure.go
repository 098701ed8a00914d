package provision

import (
	"context"
	"errors"

	"google.golang.org/protobuf/proto"

	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node/control/txn"
	"github.com/iapmesh/iapmesh/node/state"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// Departure describes an aggregator that is about to leave the mesh, and what the leader knows about the
// audit logs.
type Departure struct {
	Leaving  string            // ID of the departing aggregator
	Running  []string          // IDs of the running aggregators; may include Leaving
	Nodes    []*iapmeshv1.Node // all nodes, with their latest audit log end positions
	Accepted []*iapmeshv1.AcceptedLoss
}

// departure coordinates a node's graceful departure. An aggregator may leave only if other aggregators hold
// its records. Querying them inside the transaction would block all other commits, even revocations. So the
// first commit attempt fails with errCopiesUnchecked, checkCopies queries the aggregators, and the second
// attempt uses the result.
type departure struct {
	*Service
	acceptLoss bool   // skip the check for copies
	leaving    string // ID of the departing aggregator
	// checked is true once the other running aggregators are known to have the departing aggregator's records.
	checked bool
	holders []string // IDs of the other running aggregators
}

var errCopiesUnchecked = fault.New(fault.Unavailable, "the aggregators changed during the "+
	"operation: try again")

// withDeparture calls commit, which may call departure.complete. If commit fails with errCopiesUnchecked,
// withDeparture checks the copies and calls commit again.
func (s *Service) withDeparture(ctx context.Context, acceptLoss bool, commit func(*departure) error) error {
	d := &departure{Service: s, acceptLoss: acceptLoss}
	if err := commit(d); !errors.Is(err, errCopiesUnchecked) {
		return err
	}
	if err := d.checkCopies(ctx); err != nil {
		return err
	}
	return commit(d)
}

// complete finishes the departure of a node that leaves in this commit. It stores the end position of the
// node's audit log in left, and stops the node's signing keys.
func (d *departure) complete(t *txn.Tx, left *keyring.Node) error {
	if left.HasRole(keyring.RoleAggregator) && !d.acceptLoss && d.copies != nil {
		if !d.checked || d.leaving != left.ID {
			d.leaving = left.ID
			return errCopiesUnchecked
		}
		// Recheck the holders, or two aggregators could both leave, each relying on the other's copy.
		for _, id := range d.holders {
			holder, err := t.Node(id)
			if err != nil {
				return err
			}
			if !holder.Trusted() {
				return errCopiesUnchecked
			}
		}
	}
	left.AuditLogEnd = d.AuditLogEnd(left)
	return d.stopSigning(t, left.ID)
}

func (d *departure) checkCopies(ctx context.Context) error {
	v, err := d.View()
	if err != nil {
		return err
	}

	asked := Departure{Leaving: d.leaving}
	for _, n := range v.Keyring.AllNodesByRegion() {
		if n.ID != d.leaving && d.awaitsReport(n) {
			return fault.New(fault.Unavailable, "the leader was just elected and has not heard from node %s "+
				"yet: try again",
				n.Name)
		}

		asked.Nodes = append(asked.Nodes, d.NodeWithEnd(n))
		if !n.Trusted() || !n.HasRole(keyring.RoleAggregator) || !d.mayBeRunning(n) {
			continue
		}
		asked.Running = append(asked.Running, n.ID)
		if n.ID != d.leaving {
			d.holders = append(d.holders, n.ID)
		}
	}

	entries, _, err := d.Store.List(ctx, state.PrefixAuditLoss)
	if err != nil {
		return err
	}
	for _, e := range entries {
		loss := &iapmeshv1.AcceptedLoss{}
		if err := proto.Unmarshal(e.Value, loss); err != nil {
			return fault.New(fault.Internal, "decode %s: %w", e.Key, err)
		}
		asked.Accepted = append(asked.Accepted, loss)
	}

	err = d.copies(ctx, asked)
	d.checked = err == nil
	return err
}

// mayBeRunning reports whether a node has not shut down, and either is live or has not had time to report to
// this leader.
func (s *Service) mayBeRunning(n *keyring.Node) bool {
	_, since := s.Leading()
	return !s.AuditLogEnd(n).Closed && (s.Reports.Live(n.ID) || s.Now().Sub(since) < keyring.LiveWithin)
}

// awaitsReport reports whether a newly elected leader should still wait for a node to report the end position
// of its audit log.
func (s *Service) awaitsReport(n *keyring.Node) bool {
	_, since := s.Leading()
	end := s.AuditLogEnd(n)
	return n.Trusted() && !end.Closed && end.At.Before(since) && s.Now().Sub(since) < auditEndDelay
}
