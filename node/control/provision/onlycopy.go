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

// Departure is an aggregator that is about to leave the mesh, with what the leader knows of the audit log.
type Departure struct {
	Leaving  string            // its id
	Running  []string          // the ids of the aggregators that can be asked; Leaving may be one
	Nodes    []*iapmeshv1.Node // all, with the newest ends of their logs
	Accepted []*iapmeshv1.AcceptedLoss
}

// departure lets a node leave the mesh in order. An aggregator leaves only if the others have its records.
// Asking them takes time in which nothing else could be committed, not even a revocation. So the first
// attempt to commit ends with errCopiesUnchecked, checkCopies asks, and the second one relies on the answer.
type departure struct {
	*Service
	acceptLoss bool     // nobody is asked
	leaving    string   // the id of the aggregator
	checked    bool     // the holders have its records
	holders    []string // ids
}

var errCopiesUnchecked = fault.New(fault.Unavailable, "the aggregators changed during the "+
	"operation: try again")

// departing runs a commit that may call departure.complete.
func (s *Service) departing(ctx context.Context, acceptLoss bool, commit func(*departure) error) error {
	d := &departure{Service: s, acceptLoss: acceptLoss}
	if err := commit(d); !errors.Is(err, errCopiesUnchecked) {
		return err
	}
	if err := d.checkCopies(ctx); err != nil {
		return err
	}
	return commit(d)
}

// complete is for a node that leaves with this commit. It notes in left where the audit log ends, and stops
// the node's signing keys.
func (d *departure) complete(t *txn.Tx, left *keyring.Node) error {
	if left.HasRole(keyring.RoleAggregator) && !d.acceptLoss && d.copies != nil {
		if !d.checked || d.leaving != left.ID {
			d.leaving = left.ID
			return errCopiesUnchecked
		}
		for _, id := range d.holders { // else two aggregators could each leave because the other one stays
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
		if !n.Trusted() || !n.HasRole(keyring.RoleAggregator) || !d.mayRun(n) {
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

// mayRun reports whether a node has not stopped, and is live or has had no time to report to this leader.
func (s *Service) mayRun(n *keyring.Node) bool {
	_, since := s.Leading()
	return !s.AuditLogEnd(n).Closed && (s.Reports.Live(n.ID) || s.Now().Sub(since) < keyring.LiveWithin)
}

// awaitsReport reports whether a new leader may still hear how far the audit log of a node reaches.
func (s *Service) awaitsReport(n *keyring.Node) bool {
	_, since := s.Leading()
	end := s.AuditLogEnd(n)
	return n.Trusted() && !end.Closed && end.At.Before(since) && s.Now().Sub(since) < keepEndAfter
}
