// Package seen tracks the IDs of single-use tickets and tokens. The IDs are kept in memory, so each node has
// its own set.
package seen

import (
	"maps"
	"sync"
	"time"

	"github.com/iapmesh/iapmesh/internal/fault"
)

// Set remembers used IDs until they would be rejected as expired anyway.
type Set struct {
	max int

	mu     sync.Mutex
	until  map[string]time.Time // guarded by mu
	pruned time.Time            // guarded by mu
}

// New returns a Set that holds at most max IDs.
func New(max int) *Set { return &Set{max: max, until: map[string]time.Time{}} }

// Has reports whether id is in the set and has not expired.
func (s *Set) Has(id string, now time.Time) bool {
	s.mu.Lock()
	defer s.mu.Unlock()
	until, used := s.until[id]
	return used && !now.After(until)
}

// Add adds id to the set for the given lifetime. It returns Unauthenticated if id is already present. It
// returns Unavailable if the set is full, because evicting an unexpired ID would allow a replay.
func (s *Set) Add(id string, now time.Time, life time.Duration) error {
	s.mu.Lock()
	defer s.mu.Unlock()
	if now.Sub(s.pruned) > time.Minute || len(s.until) >= s.max {
		maps.DeleteFunc(s.until, func(_ string, until time.Time) bool { return now.After(until) })
		s.pruned = now
	}

	if _, used := s.until[id]; used {
		return fault.New(fault.Unauthenticated, "ticket: it was used already")
	}
	if len(s.until) >= s.max {
		return fault.New(fault.Unavailable, "too many sign-ins: %d in a few minutes: try again later", s.max)
	}
	s.until[id] = now.Add(life)
	return nil
}
