// Package livenesslog writes the leader's log lines about nodes that stop, are lost and return.
//
// A loss is a warning. A clean stop is not, unless the node stays away. When many nodes change at once, the
// first few get their own lines, and the rest are summarized.
package livenesslog

import (
	"context"
	"log/slog"
	"maps"
	"slices"
	"time"

	"golang.org/x/time/rate"

	"github.com/iapmesh/iapmesh/internal/text/phrase"
	"github.com/iapmesh/iapmesh/keyring"
)

const (
	// stoppedFor is how long a node may stay away after a clean stop, as for a reboot, before it counts as lost.
	stoppedFor = 5 * time.Minute

	// Each kind of event gets lineBurst lines at once, and then one per lineEvery.
	lineBurst = 10
	lineEvery = 6 * time.Second
	// summarizeAfter is how long the events that get no line are collected for one summary.
	summarizeAfter = 10 * time.Second
	maxNamed       = 10
)

// Node is the state of a node at one moment.
type Node struct {
	*keyring.Node
	Live     bool
	ShutDown bool // its last report announced a clean stop
	Leaving  bool // it is expected to stay away, as after scaling in
}

// event is a change in a node's state.
type event int

const (
	returned event = iota // the zero value also stands for a running node
	stopped
	lost
	events
)

var messages = [events]struct { // read-only
	level     slog.Level
	one, many string
}{
	returned: {slog.LevelInfo, "node returned", "more nodes returned"},
	stopped:  {slog.LevelInfo, "node stopped", "more nodes stopped"},
	lost:     {slog.LevelWarn, "node lost", "more nodes lost"},
}

// absence is the last event that was logged about a node that is away.
type absence struct {
	event event
	since time.Time
}

// backlog holds the events of one kind that wait for a summary.
type backlog struct {
	limit *rate.Limiter
	nodes []*keyring.Node
	since time.Time
}

// Log remembers which nodes are away during one leadership term. It is not safe for concurrent use.
type Log struct {
	logger   *slog.Logger
	away     map[string]absence // by node ID
	backlogs [events]backlog

	last  time.Time // of the last update
	began time.Time // of the current series of updates without a gap
}

// New returns a Log for a leader that has just been elected.
func New(logger *slog.Logger) *Log {
	l := &Log{logger: logger, away: map[string]absence{}}
	for i := range l.backlogs {
		l.backlogs[i].limit = rate.NewLimiter(rate.Every(lineEvery), lineBurst)
	}
	return l
}

// Observe logs the changes since its last call, which should be at most a few seconds ago. nodes lists every
// trusted node except the leader.
func (l *Log) Observe(ctx context.Context, now time.Time, nodes []Node) {
	// After an election, a pause or a step of the clock, the nodes have had no chance to report yet.
	if now.Sub(l.last).Abs() > keyring.LiveWithin/2 {
		l.began = now
	}
	l.last = now

	absences := map[string]absence{}
	for _, n := range nodes {
		before := l.away[n.ID]
		after := l.next(n, before, now)
		if after.event != before.event {
			l.write(ctx, after.event, n.Node, now)
		}
		if after.event != returned {
			absences[n.ID] = after
		}
	}
	l.away = absences

	for e := range events {
		l.summarize(ctx, e, now)
	}
}

func (l *Log) next(n Node, before absence, now time.Time) absence {
	switch {
	case n.Live && !n.ShutDown:
		return absence{}
	case n.Live && before.event == returned:
		return absence{stopped, now}
	case n.Live, now.Sub(l.began) <= keyring.LiveWithin, now.Sub(n.StateSince) <= keyring.LiveWithin:
		return before
	case n.ShutDown && before.event == returned: // it stopped before this leader was elected
		return absence{stopped, now}
	case n.ShutDown && (n.Leaving || now.Sub(before.since) < stoppedFor):
		return before
	}
	return absence{lost, before.since}
}

func (l *Log) write(ctx context.Context, e event, n *keyring.Node, now time.Time) {
	b := &l.backlogs[e]
	if len(b.nodes) == 0 && b.limit.AllowN(now, 1) {
		//nolint:sloglint // the table holds constants
		l.logger.Log(ctx, messages[e].level, messages[e].one, "peer", n.Name, "peer_region", n.Region)
		return
	}

	if len(b.nodes) == 0 {
		b.since = now
	}
	b.nodes = append(b.nodes, n)
}

func (l *Log) summarize(ctx context.Context, e event, now time.Time) {
	b := &l.backlogs[e]
	if len(b.nodes) == 0 || now.Sub(b.since).Abs() < summarizeAfter {
		return
	}

	names, regions := make([]string, len(b.nodes)), map[string]bool{}
	for i, n := range b.nodes {
		names[i], regions[n.Region] = n.Name, true
	}

	//nolint:sloglint // the table holds constants
	l.logger.Log(ctx, messages[e].level, messages[e].many, "count", len(names),
		"peers", phrase.Some(names, maxNamed),
		"peer_regions", phrase.Some(slices.Sorted(maps.Keys(regions)), maxNamed))
	b.nodes = nil
}
