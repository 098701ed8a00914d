package state

import (
	"cmp"
	"encoding/json"
	"fmt"
	"os"
	"sync"
	"time"

	"github.com/iapmesh/iapmesh/internal/clock"
	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/internal/revision"
)

// Freshness tracks the age of the node's view: the time since the node sent the last ping whose revision it
// has reached, plus the age of the responder's own view. It uses the longer of monotonic time and wall clock
// time, so a view also ages while the machine sleeps. Across a restart it has to trust the wall clock, and a
// clock that moved backwards makes the view stale.
type Freshness struct {
	revision func() revision.Revision // returns the view's revision
	now      func() time.Time

	mu      sync.Mutex
	asOf    time.Time // when the view was last known to be current, or zero; guarded by mu
	heard   time.Time // like asOf, but only from responses since this process started; guarded by mu
	pending []pending // responses whose revision the view has not reached yet; guarded by mu

	leader   time.Time     // see LeaderAnswered; guarded by mu
	downtime time.Duration // see Downtime; guarded by mu
}

type pending struct {
	asOf time.Time
	at   revision.Revision

	restored bool // whether the response was received before a restart
}

// maxPending limits the responses waiting for the view to catch up. When the list is full, the newest entry
// is replaced, because a lagging view will reach the oldest entry first.
const maxPending = 64

// NewFreshness returns a Freshness whose age is initially unknown.
func NewFreshness(source *Source, now func() time.Time) *Freshness {
	return &Freshness{revision: source.Revision, now: now}
}

// Answered records the response to a ping sent at time asked. The responder's view was at revision r, and age
// is an upper bound on how old that view was.
func (f *Freshness) Answered(asked time.Time, r revision.Revision, age time.Duration) {
	f.mu.Lock()
	defer f.mu.Unlock()
	f.settle()
	if len(f.pending) == maxPending {
		f.pending = f.pending[:maxPending-1]
	}
	f.pending = append(f.pending, pending{asked.Add(-age), r, false})
	f.settle()
}

// settle advances asOf to the latest response whose revision the view has reached. The caller holds f.mu.
func (f *Freshness) settle() {
	have := f.revision()
	kept := f.pending[:0]
	for _, p := range f.pending {
		if have.IsZero() || have.Before(p.at) {
			kept = append(kept, p)
			continue
		}
		if p.asOf.After(f.asOf) {
			f.asOf = p.asOf
		}
		if !p.restored && p.asOf.After(f.heard) {
			f.heard = p.asOf
		}
	}
	f.pending = kept
}

// Age returns an upper bound on the age of the view, or false if the age is unknown.
func (f *Freshness) Age() (time.Duration, bool) {
	f.mu.Lock()
	defer f.mu.Unlock()
	f.settle()
	return f.ageOf(f.asOf)
}

// AgeSinceStart is like Age, but ignores the state loaded by Restore, so it does not depend on the wall clock
// across a restart.
func (f *Freshness) AgeSinceStart() (time.Duration, bool) {
	f.mu.Lock()
	defer f.mu.Unlock()
	f.settle()
	return f.ageOf(f.heard)
}

// LeaderAnswered records that the leader itself responded to a request sent at time asked.
func (f *Freshness) LeaderAnswered(asked time.Time) {
	f.mu.Lock()
	defer f.mu.Unlock()
	if asked.After(f.leader) {
		f.leader = asked
	}
}

// SinceLeader returns the time since the leader itself last responded, or false if that is unknown.
func (f *Freshness) SinceLeader() (time.Duration, bool) {
	f.mu.Lock()
	defer f.mu.Unlock()
	return f.ageOf(f.leader)
}

// Downtime returns the time from the last Save before the restart until Restore, or 0 if that is unknown.
func (f *Freshness) Downtime() time.Duration {
	f.mu.Lock()
	defer f.mu.Unlock()
	return f.downtime
}

func (f *Freshness) ageOf(asOf time.Time) (time.Duration, bool) {
	if asOf.IsZero() {
		return 0, false
	}
	age := clock.Elapsed(asOf, f.now())
	return max(age, 0), age >= 0
}

// savedFreshness is the on-disk format of Freshness. It uses wall clock times.
type savedFreshness struct {
	AsOf time.Time `json:"as_of"`
	// Now is when the file was written. If a later start is before this time, the clock has moved backwards.
	Now time.Time `json:"now"`
	// Revision is the view's revision. AsOf does not apply to a view that is older than this after the restart.
	Revision revision.Revision `json:"revision"`
	// Leader is when the leader last responded. If it is missing, AsOf applies.
	Leader time.Time `json:"leader,omitzero"`
}

// Save returns the state that Restore needs after a restart, or nil if the age is unknown.
func (f *Freshness) Save() []byte {
	f.mu.Lock()
	defer f.mu.Unlock()
	f.settle()
	if f.asOf.IsZero() {
		return nil
	}
	now := f.now()
	saved := savedFreshness{
		AsOf: now.Add(-clock.Elapsed(f.asOf, now)).UTC(), Now: now.UTC(), Revision: f.revision(),
	}
	if !f.leader.IsZero() {
		saved.Leader = now.Add(-clock.Elapsed(f.leader, now)).UTC()
	}

	data, err := json.Marshal(saved)
	if err != nil {
		return nil
	}
	return data
}

// Restore loads the state that Save returned before a restart. The saved age takes effect once the view has
// reached the saved revision.
func (f *Freshness) Restore(data []byte) error {
	var saved savedFreshness
	if err := json.Unmarshal(data, &saved); err != nil {
		return fault.New(fault.Internal, "restore the age of the view: %w", err)
	}
	f.mu.Lock()
	defer f.mu.Unlock()
	if now := f.now(); !now.Before(saved.Now) && !saved.AsOf.After(saved.Now) && !saved.Revision.IsZero() {
		// Give asOf a monotonic reading, so that later responses still take effect if the clock is set back.
		asOf := now.Add(saved.AsOf.Sub(now))
		f.pending = append(f.pending[:min(len(f.pending), maxPending-1)], pending{asOf, saved.Revision, true})
		f.settle()

		f.leader = now.Add(cmp.Or(saved.Leader, saved.AsOf).Sub(now))
		f.downtime = now.Sub(saved.Now)
	}
	return nil
}

// RestoreFile calls Restore with the contents of a file. A missing file is not an error.
func (f *Freshness) RestoreFile(path string) error {
	data, err := os.ReadFile(path)
	if os.IsNotExist(err) {
		return nil
	}
	if err != nil {
		return fault.New(fault.Internal, "restore the age of the view: %w", err)
	}
	if err := f.Restore(data); err != nil {
		return fmt.Errorf("%s: %w", path, err)
	}
	return nil
}
