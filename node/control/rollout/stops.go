package rollout

import (
	"context"
	"slices"
	"time"

	"github.com/iapmesh/iapmesh/audit/action"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node/control/txn"
	"github.com/iapmesh/iapmesh/node/state"
)

const (
	// maxStopCommits limits the commits in one run of RecordStops, so that a large cascade does not delay the
	// other leader tasks.
	maxStopCommits = 10
	// keepStopsFor is how long the leader remembers when it heard a confirmation that is already committed.
	keepStopsFor = time.Minute
)

// stopStatus is what a quarantined or removed node last said about whether it has stopped serving.
type stopStatus struct {
	stopped bool
	since   time.Time // the StateSince of the node's record at the time
	heard   time.Time
}

// appliesTo reports whether the status refers to the node's current quarantine or removal. n may be nil.
func (s stopStatus) appliesTo(n *keyring.Node) bool {
	return n != nil && !n.Trusted() && !s.heard.IsZero() && s.since.Equal(n.StateSince)
}

// hearStop remembers whether a quarantined or removed node has stopped. Only a quarantined node can retract
// its confirmation: the mesh may have lost the commit that released the node.
func (t *Tracker) hearStop(n *keyring.Node, stopped bool) {
	if !stopped && n.State.Final() {
		return
	}

	t.outsiders.mu.Lock()
	t.outsiders.stops[n.ID] = stopStatus{stopped: stopped, since: n.StateSince, heard: t.Now()}
	t.outsiders.mu.Unlock()

	if stopped && !n.HasStopped() {
		t.Reports.mu.Lock()
		defer t.Reports.mu.Unlock()
		t.Reports.heard.News++
		t.Reports.notify()
	}
}

func (t *Tracker) lastStopStatus(id string) stopStatus {
	t.outsiders.mu.Lock()
	defer t.outsiders.mu.Unlock()
	return t.outsiders.stops[id]
}

// hasStopped reports whether a node has confirmed its current quarantine or its removal, to any leader.
func (t *Tracker) hasStopped(n *keyring.Node) bool {
	if s := t.lastStopStatus(n.ID); s.appliesTo(n) {
		return s.stopped
	}
	return n.HasStopped()
}

// RecordStops is a leader task that commits the confirmations of quarantined and removed nodes that they have
// stopped serving, so that later leaders know of them. It waits while a restore is unconfirmed, because a
// restore quarantines every node.
func (t *Tracker) RecordStops(ctx context.Context, v *state.View) error {
	if v.Keyring.Unconfirmed() != nil {
		return nil
	}

	t.hearRelayedStops(v)
	due := t.uncommittedStops(v)
	for batch := range slices.Chunk(due[:min(len(due), maxStopCommits*txn.BatchSize)], txn.BatchSize) {
		if err := t.commitStops(ctx, batch); err != nil {
			return err
		}
	}
	return nil
}

// hearRelayedStops adds the confirmations that only other control nodes have received, for example during an
// election.
func (t *Tracker) hearRelayedStops(v *state.View) {
	for witness, removed := range t.witnessReports(v) {
		if !witness.HasRole(keyring.RoleControl) {
			continue
		}
		for _, id := range removed.Stopped {
			if n := v.Keyring.Nodes[id]; n != nil && n.State.Final() && !t.hasStopped(n) {
				t.hearStop(n, true)
			}
		}
	}
}

// uncommittedStops returns the IDs of the nodes whose records lack their confirmation. It also forgets the
// statuses that are no longer needed.
func (t *Tracker) uncommittedStops(v *state.View) (ids []string) {
	_, leadingSince := t.Leading()
	now := t.Clock.Confirmed()

	t.outsiders.mu.Lock()
	defer t.outsiders.mu.Unlock()

	for id, s := range t.outsiders.stops {
		switch n := v.Keyring.Node(id); {
		case !s.appliesTo(n):
			if now.Sub(s.heard) > keepStopsFor { // the status may be newer than v
				delete(t.outsiders.stops, id)
			}
		case !s.stopped:
			if s.heard.Before(leadingSince) { // another leader may have heard from the node since
				delete(t.outsiders.stops, id)
			}
		case !n.HasStopped():
			ids = append(ids, id)
		case now.Sub(s.heard) > keepStopsFor:
			delete(t.outsiders.stops, id)
		}
	}
	return ids
}

func (t *Tracker) commitStops(ctx context.Context, ids []string) error {
	_, err := t.ActConcurrently(ctx, "record that nodes have stopped", func(tx *txn.Tx) error {
		tx.Upkeep(action.OfNodes)
		for _, id := range ids {
			n, err := tx.Node(id)
			if err != nil {
				return err
			}
			if t.hasStopped(n) && !n.HasStopped() {
				n.UnconfirmedUntil = n.StateSince // see keyring.Node.HasStopped
				tx.Put(state.PutNode(n))
			}
		}
		return nil
	})
	return err
}
