package node

import (
	"sync/atomic"
	"time"

	"github.com/iapmesh/iapmesh/cluster/store"
	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/node/control"
	"github.com/iapmesh/iapmesh/node/state"
)

const (
	// maxPendingRewinds limits how many lost states are kept in memory. Revocations from any further states are
	// still in the audit log.
	maxPendingRewinds = 8
	// maxFollowerHold limits how long followers are held back, because they miss new revocations in the
	// meantime.
	maxFollowerHold = time.Minute
)

// rewinds keeps revocations in force after etcd is restored from a backup, until the leader has committed
// them again. This node enforces them from memory, and its followers keep their existing state.
type rewinds struct {
	views *state.Source
	// lost carries the lost states to package lostcommits, which calls recovered once for each state.
	lost     chan []store.Entry
	releases chan func()
	latest   atomic.Pointer[time.Time]

	// lostUntil passes the revision from noticeAfterRestart to package lostcommits.
	lostUntil chan store.Revision
}

func newRewinds(views *state.Source) *rewinds {
	return &rewinds{views: views, lostUntil: make(chan store.Revision, 1),
		lost: make(chan []store.Entry, maxPendingRewinds), releases: make(chan func(), maxPendingRewinds)}
}

// begin starts a rewind. It receives this node's last state just before the engine publishes the restored
// state, and never blocks.
func (r *rewinds) begin(lost []store.Entry) {
	if len(r.releases) == maxPendingRewinds {
		return
	}

	r.latest.Store(new(time.Now()))
	r.releases <- r.views.Retain(control.FindForgotten(lost, nil).Denials)
	r.lost <- lost
}

// noticeAfterRestart is called when this node detects, after a restart, that etcd was restored from a
// backup. Its argument is the last revision that the node read before the restart. The node no longer has
// the lost state in memory, so it can only ask the leader to warn about the loss.
func (r *rewinds) noticeAfterRestart(until store.Revision) {
	select {
	case r.lostUntil <- until:
	default: // the same loss is still waiting to be reported
	}
}

// recovered releases the revocations retained for the oldest rewind.
func (r *rewinds) recovered() { (<-r.releases)() }

// holdsFollowers returns an error while followers must not replicate from this node, because its state may
// lack revocations that they already have.
func (r *rewinds) holdsFollowers() error {
	if r == nil || len(r.releases) == 0 || time.Since(*r.latest.Load()) > maxFollowerHold {
		return nil
	}
	return fault.New(fault.Unavailable, "etcd was restored from a backup, and this control node is still "+
		"recovering the revocations that the backup lacks")
}
