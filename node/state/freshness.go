package state

import (
	"encoding/json"
	"fmt"
	"os"
	"sync"
	"time"

	"github.com/iapmesh/iapmesh/internal/clock"
	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/internal/revision"
)

// Freshness knows how old the node's view is: the time since it asked a question whose answer it holds, and
// the answerer's own age on top. It takes the longer of monotonic time and wall clock time, so a view also
// ages while the machine sleeps. Across a restart it must believe the wall clock, and a clock that moved
// backwards makes the view stale.
type Freshness struct {
	source *Source
	now    func() time.Time

	mu      sync.Mutex
	asOf    time.Time // the view held all that was committed then; zero: unknown; guarded by mu
	heard   time.Time // the same, by the answers that this process got; guarded by mu
	pending []pending // answers that name a revision which the view has yet to reach; guarded by mu
}

type pending struct {
	asOf time.Time
	at   revision.Revision

	restored bool // an earlier process got it
}

// maxPending bounds the answers that wait for the view. While they are full the newest gives way: the oldest
// is the next that a view which lags will reach.
const maxPending = 64

// NewFreshness makes a Freshness that knows nothing yet.
func NewFreshness(source *Source, now func() time.Time) *Freshness {
	return &Freshness{source: source, now: now}
}

// Answered takes the answer to a question that was asked at: the answerer's view, at revision r, was at most
// age old when it answered.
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

// settle moves asOf to the latest answer whose revision the view has reached; f.mu is held.
func (f *Freshness) settle() {
	have := f.source.Revision()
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

// Age returns how old the view is at most; false if that is not known.
func (f *Freshness) Age() (time.Duration, bool) {
	f.mu.Lock()
	defer f.mu.Unlock()
	f.settle()
	return f.ageOf(f.asOf)
}

// AgeSinceStart is Age without what Restore has taken, so it does not depend on the clock across a restart.
func (f *Freshness) AgeSinceStart() (time.Duration, bool) {
	f.mu.Lock()
	defer f.mu.Unlock()
	f.settle()
	return f.ageOf(f.heard)
}

func (f *Freshness) ageOf(asOf time.Time) (time.Duration, bool) {
	if asOf.IsZero() {
		return 0, false
	}
	age := clock.Elapsed(asOf, f.now())
	return max(age, 0), age >= 0
}

// savedFreshness is the file: wall-clock times.
type savedFreshness struct {
	AsOf time.Time `json:"as_of"`
	// When it was written: a later start before this is a clock that moved backwards.
	Now time.Time `json:"now"`
	// The view's: one that is older after the restart is not as fresh.
	Revision revision.Revision `json:"revision"`
}

// Save returns what Restore needs after a restart; nil while the age is unknown.
func (f *Freshness) Save() []byte {
	f.mu.Lock()
	defer f.mu.Unlock()
	f.settle()
	if f.asOf.IsZero() {
		return nil
	}
	now := f.now()
	data, err := json.Marshal(savedFreshness{
		AsOf: now.Add(-clock.Elapsed(f.asOf, now)).UTC(), Now: now.UTC(), Revision: f.source.Revision(),
	})
	if err != nil {
		return nil
	}
	return data
}

// Restore takes what Save returned before the restart. It counts once the view is at least as new as the
// saved one.
func (f *Freshness) Restore(data []byte) error {
	var saved savedFreshness
	if err := json.Unmarshal(data, &saved); err != nil {
		return fault.New(fault.Internal, "restore the age of the view: %w", err)
	}
	f.mu.Lock()
	defer f.mu.Unlock()
	if now := f.now(); !now.Before(saved.Now) && !saved.AsOf.After(saved.Now) && !saved.Revision.IsZero() {
		asOf := now.Add(saved.AsOf.Sub(now)) // with a monotonic part: later answers count if the clock is set back
		f.pending = append(f.pending[:min(len(f.pending), maxPending-1)], pending{asOf, saved.Revision, true})
		f.settle()
	}
	return nil
}

// RestoreFile restores from a file; that it is not there is no error.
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
