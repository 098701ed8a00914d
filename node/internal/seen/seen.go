// Package seen remembers the ids of tickets and tokens that may be used once. It keeps them in memory, so
// each node has its own.
package seen

import (
	"maps"
	"sync"
	"time"

	"github.com/iapmesh/iapmesh/internal/fault"
)

// Set remembers what was used, until it would be refused anyway.
type Set struct {
	max int

	mu     sync.Mutex
	until  map[string]time.Time // guarded by mu
	pruned time.Time            // guarded by mu
}

// New makes a Set for at most max ids.
func New(max int) *Set { return &Set{max: max, until: map[string]time.Time{}} }

// Has reports whether the set holds an id that has not expired.
func (s *Set) Has(id string, now time.Time) bool {
	s.mu.Lock()
	defer s.mu.Unlock()
	until, used := s.until[id]
	return used && !now.After(until)
}

// Add refuses what is in the set already. Unavailable: the set is full; to forget what is not over would let
// it be used twice.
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
