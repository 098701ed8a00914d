// Package leaderlog logs elections and the loss of quorum as one control node sees them. It works the same
// way with both storage engines, and decides nothing.
package leaderlog

import (
	"context"
	"log/slog"
	"time"

	"github.com/iapmesh/iapmesh/internal/wait"
	"github.com/iapmesh/iapmesh/keyring"
)

const (
	checkEvery  = 250 * time.Millisecond
	remindEvery = time.Minute
)

// Watcher polls the storage engine for the current leader. All fields are required.
type Watcher struct {
	// Leader returns the leader's node ID, or "" if there is none. An error means that the storage engine is
	// unavailable.
	Leader func() (id string, err error)
	// Node returns a node's record, or nil if this node has not received the record yet.
	Node func(id string) *keyring.Node
	// WarnAfter is how long an election may take before it counts as a loss of quorum.
	WarnAfter time.Duration
	Logger    *slog.Logger
}

// Run logs each change of leader until ctx is canceled.
func (w Watcher) Run(ctx context.Context) error {
	var (
		logged string // ID of the current leader, once it has been logged
		// vacant is the time without a leader. It is the sum of the polling intervals, so that a pause of the
		// whole process does not count.
		vacant time.Duration
		warnAt = w.WarnAfter
	)

	for range wait.Ticks(ctx, checkEvery) {
		id, err := w.Leader()
		if id == "" || err != nil {
			logged = ""
			vacant += checkEvery
			if vacant >= warnAt {
				w.warn(vacant, err)
				warnAt += remindEvery
			}
			continue
		}

		if vacant >= w.WarnAfter {
			w.Logger.Info("quorum restored", "after", vacant.Round(time.Second).String())
		}
		vacant, warnAt = 0, w.WarnAfter

		if id == logged {
			continue
		}
		if n := w.Node(id); n != nil {
			w.Logger.Info("leader elected", "leader", n.Name, "peer", id, "peer_region", n.Region)
			logged = id
		}
	}
	return nil
}

func (w Watcher) warn(vacant time.Duration, err error) {
	logger := w.Logger
	if err != nil {
		logger = logger.With("error", err)
	}
	logger.Warn("no leader: quorum is lost, or this node is cut off", "for", vacant.Round(time.Second).String())
}
