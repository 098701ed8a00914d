// Package clock tracks how far a node can trust its wall clock (docs/decisions/0072).
//
// The wall clock can jump, and a node cannot distinguish a clock error from a suspend or a long power outage.
// Only its running time, measured by the monotonic clock, is certain. So a Reading has three times:
//
//   - Now, the wall clock, is for reversible decisions, such as whether a session or key is valid.
//   - Confirmed is for irreversible decisions: deletions, rotations and persisted expiry. It follows a
//     forward jump only after the node has run with the new time for Hold.
//   - Latest is for timestamping things that must not expire early. It follows a backward jump only after
//     Hold.
//
// Confirmed is never later than Now, and Latest is never earlier. Without a jump, all three are equal.
//
// Certificates are valid under both clocks, so administration keeps working. ACME uses the wall clock, since
// early renewal is harmless.
package clock

import (
	"slices"
	"sync"
	"time"

	"github.com/iapmesh/iapmesh/internal/fallback"
	"github.com/iapmesh/iapmesh/internal/wait"
)

const (
	// Hold is how long a node must run with a new time before that time is confirmed. Restarts and further
	// forward jumps do not reset the wait.
	Hold = 6 * time.Hour
	// Tolerance is the largest change that does not count as a jump. It equals the allowed clock skew between
	// nodes.
	Tolerance = time.Minute

	maxSteps = 64 // further steps are merged into the last one
)

// Clock tracks one node's wall clock. It detects jumps whenever it is read.
type Clock struct {
	now     func() time.Time
	changed chan struct{} // capacity 1; signaled when a jump appears or is resolved

	mu      sync.Mutex
	read    time.Time // the last reading of now, with its monotonic part; guarded by mu
	history           // guarded by mu
}

// history is the persistent state of a Clock. Its times have no monotonic reading, and advance with the
// running time.
type history struct {
	Believed time.Time `json:"believed"`        // the time without any unconfirmed jumps
	Steps    []step    `json:"steps,omitempty"` // unconfirmed forward jumps, oldest and smallest first
	// Behind is the running time left until a backward jump is confirmed, or zero if there is no such jump.
	Behind time.Duration `json:"behind_ns,omitempty"`
	// Retracted is the latest time shown during a forward jump that was later reversed, or zero if there was
	// none.
	Retracted time.Time `json:"retracted,omitzero"`
}

type step struct {
	Shows time.Time     `json:"shows"`
	Left  time.Duration `json:"left_ns"` // running time left until the jump is confirmed
}

// New returns a Clock that trusts the first reading of now. Running time is the difference between two
// readings of now, so a fake clock without monotonic readings never jumps.
func New(now func() time.Time) *Clock {
	c := &Clock{now: now, changed: make(chan struct{}, 1), read: now()}
	c.Believed = c.read.UTC()
	return c
}

// Or returns c, or a new Clock if c is nil. If now is nil, the new Clock uses time.Now.
func Or(c *Clock, now func() time.Time) *Clock {
	if c != nil {
		return c
	}
	fallback.Clock(&now)
	return New(now)
}

// Reading is the state of a Clock at one moment. Its times have no monotonic reading.
type Reading struct {
	Now       time.Time
	Confirmed time.Time
	Latest    time.Time
	// Left is the running time until all jumps are confirmed, or zero if there are none.
	Left time.Duration

	retracted time.Time
}

// Read returns the current reading.
func (c *Clock) Read() Reading {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.advance()
	now := c.read.UTC()
	r := Reading{Now: now, Confirmed: now, Latest: now, retracted: c.Retracted}
	if n := len(c.Steps); n > 0 {
		r.Confirmed, r.Left = c.Believed, c.Steps[n-1].Left
	} else if c.Behind > 0 {
		r.Latest, r.Left = c.Believed, c.Behind
	}
	return r
}

// Confirmed returns the time to use for irreversible actions, such as deletions and rotations.
func (c *Clock) Confirmed() time.Time { return c.Read().Confirmed }

// Dispute records that other nodes disagree with this clock. All forward jumps must wait the full Hold again.
func (c *Clock) Dispute() {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.advance()
	for i := range c.Steps {
		c.Steps[i].Left = Hold
	}
}

// Jump returns the size of the unconfirmed jump, which is negative for a backward jump.
func (r Reading) Jump() time.Duration { return r.Now.Sub(r.Confirmed) - r.Latest.Sub(r.Now) }

// Retracted reports whether the clock jumped forward and then back again, and the time that it had jumped to
// is still in the future.
func (r Reading) Retracted() bool { return later(r.retracted, r.Latest) }

// Misdated reports whether t, which should be in the past, is in the future because it was read from this
// clock during a forward jump that was later reversed.
func (r Reading) Misdated(t time.Time) bool {
	// Allow for saveEvery, because after a crash the extent of the jump is known only as of the last save.
	return later(t, r.Latest) && !later(t, r.retracted.Add(saveEvery))
}

// advance reads the wall clock. The caller holds mu.
func (c *Clock) advance() {
	now := c.now()
	steps, behind := len(c.Steps), c.Behind > 0
	c.pass(now.Sub(c.read), now.UTC())
	c.read = now
	if steps != len(c.Steps) || behind != (c.Behind > 0) {
		wait.Signal(c.changed)
	}
}

// pass updates the history with a new wall clock reading, taken after a running time of elapsed.
func (h *history) pass(elapsed time.Duration, wall time.Time) {
	h.Believed = h.Believed.Add(elapsed)
	for i := range h.Steps {
		h.Steps[i].Shows = h.Steps[i].Shows.Add(elapsed)
		h.Steps[i].Left -= elapsed
	}

	left := Hold
	if i := slices.IndexFunc(h.Steps, func(s step) bool { return later(s.Shows, wall) }); i >= 0 {
		if highest := h.highest(); highest.After(h.Retracted) {
			h.Retracted = highest
		}
		// The jump was at least partly reversed. Any remaining part keeps the time that it has already waited.
		h.Steps, left = h.Steps[:i], h.Steps[i].Left
	}

	if later(wall, h.highest()) {
		h.Steps = append(h.Steps[:min(len(h.Steps), maxSteps-1)], step{wall, left})
	}
	for len(h.Steps) > 0 && h.Steps[0].Left <= 0 {
		h.Believed, h.Steps = h.Steps[0].Shows, h.Steps[1:]
	}

	switch {
	case !later(h.Believed, wall):
		h.Behind = 0
	case h.Behind == 0:
		h.Behind = Hold
	case h.Behind > elapsed:
		h.Behind -= elapsed
	default:
		*h = history{Believed: wall}
	}
}

// highest returns the time including all forward jumps.
func (h *history) highest() time.Time {
	if n := len(h.Steps); n > 0 {
		return h.Steps[n-1].Shows
	}
	return h.Believed
}

func later(a, b time.Time) bool { return a.After(b.Add(Tolerance)) }

// Elapsed returns the time between two readings according to the wall clock or the monotonic clock, whichever
// is longer. Use it for an age that must not be underestimated, because to.Sub(from) omits any time that the
// machine was suspended.
func Elapsed(from, to time.Time) time.Duration {
	return max(to.Sub(from), to.Round(0).Sub(from.Round(0)))
}
