package ship

import (
	"context"
	"slices"
	"strings"
	"sync"
	"time"

	"github.com/iapmesh/iapmesh/internal/fault"
)

// A failed aggregator is skipped with exponential backoff while another aggregator works. A node therefore
// returns to its nearest aggregator eventually, without flapping.
const (
	firstPause = 10 * time.Second
	maxPause   = 10 * time.Minute
)

// stallAfter is the default response timeout. An aggregator acknowledges every checkpoint, and a node with
// pending records signs a checkpoint every second.
const stallAfter = 5 * time.Second

// failover tracks the failures of aggregators, and selects the aggregator to use.
type failover struct {
	now func() time.Time

	mu     sync.Mutex
	failed map[string]*failure // by name; guarded by mu
	tries  int                 // counts failed attempts; guarded by mu
}

type failure struct {
	err     error
	since   time.Time     // the first failure; zero after recovery
	pause   time.Duration // the current backoff
	until   time.Time     // the end of the backoff; zero after recovery
	tried   int           // the value of failover.tries at the latest failure
	last    time.Time     // the latest failure or probe
	onTrial bool          // a probe succeeded, so this aggregator is tried next
}

// pick selects the aggregator to use. It prefers an aggregator that has just passed a probe, then the first
// that is not in backoff, then the least recently tried.
func (c *failover) pick(names []string) string {
	c.mu.Lock()
	defer c.mu.Unlock()
	if name := c.onTrial(names); name != "" {
		return name
	}
	now, best := c.now(), names[0]
	for _, name := range names {
		f := c.failed[name]
		if f == nil || !now.Before(f.until) {
			return name
		}
		if f.tried < c.failed[best].tried {
			best = name
		}
	}
	return best
}

// shouldSwitch reports whether a preferred aggregator's backoff has ended, or another aggregator has passed a
// probe.
func (c *failover) shouldSwitch(names []string, current string) bool {
	c.mu.Lock()
	defer c.mu.Unlock()
	if name := c.onTrial(names); name != "" && name != current {
		return true
	}
	for _, name := range names {
		if name == current {
			return false
		}
		if f := c.failed[name]; f == nil || !c.now().Before(f.until) {
			return true
		}
	}
	return false
}

// recordFailure extends an aggregator's backoff. started is when the failed stream was opened.
func (c *failover) recordFailure(name string, started time.Time, err error) {
	c.mu.Lock()
	defer c.mu.Unlock()
	now, f := c.now(), c.failed[name]
	if f == nil || now.Sub(started) > maxPause {
		f = &failure{}
		if c.failed == nil {
			c.failed = map[string]*failure{}
		}
		c.failed[name] = f
	}
	if f.since.IsZero() {
		f.since = now
	}
	f.pause = min(max(firstPause, 2*f.pause), maxPause)
	c.tries++
	f.err, f.tried, f.until = err, c.tries, now.Add(f.pause)
	f.last, f.onTrial = now, false
}

// recordSuccess ends an aggregator's backoff after an acknowledgement.
func (c *failover) recordSuccess(name string) {
	c.mu.Lock()
	defer c.mu.Unlock()
	if f := c.failed[name]; f != nil {
		f.since, f.until, f.onTrial = time.Time{}, time.Time{}, false
	}
}

// reportAfter delays the report of a failure, so that a restart raises no warning.
const reportAfter = 15 * time.Second

// FailingAggregator is an aggregator that this node cannot ship to. It is retried at least every 35 s.
type FailingAggregator struct {
	Name  string
	Since time.Time
	Err   error
}

// Failing lists the aggregators that have been failing for more than 15 s, sorted by name.
func (s *Shipper) Failing() []FailingAggregator {
	s.failover.mu.Lock()
	defer s.failover.mu.Unlock()
	var out []FailingAggregator
	for name, f := range s.failover.failed {
		if !f.since.IsZero() && s.failover.now().Sub(f.since) > reportAfter {
			out = append(out, FailingAggregator{name, f.since, f.err})
		}
	}
	slices.SortFunc(out, func(a, b FailingAggregator) int { return strings.Compare(a.Name, b.Name) })
	return out
}

// errSwitch ends a stream in order to switch to a preferred aggregator.
var errSwitch = fault.New(fault.Unavailable, "a closer aggregator may be available again")

// watchdog cancels a stream whose aggregator does not respond in time.
type watchdog struct {
	end   context.CancelCauseFunc
	after time.Duration

	mu    sync.Mutex
	timer *time.Timer // runs while a response is pending; guarded by mu
}

// arm starts the timer, unless it is already running.
func (s *watchdog) arm() {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.timer == nil {
		s.timer = time.AfterFunc(s.after, func() {
			s.end(fault.New(fault.Unavailable, "the aggregator has not responded for %s", s.after))
		})
	}
}

// disarm stops the timer.
func (s *watchdog) disarm() {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.timer != nil {
		s.timer.Stop()
		s.timer = nil
	}
}
