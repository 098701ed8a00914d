package node

import (
	"sync"
	"time"

	"github.com/iapmesh/iapmesh/node/state"
)

// routeScan caches a part of the node's report that requires a scan of all routes. A report is due every
// second and after every commit, so the scans are spaced out in proportion to their cost: by 100 ms for each
// 100 routes, or five seconds in the largest configuration. The zero value is ready to use.
type routeScan[T any] struct {
	mu     sync.Mutex // guards all fields
	at     time.Time
	result T
}

// get returns the last result if it is recent enough, and otherwise calls scan. The view may be nil. The
// caller must not modify the result.
func (s *routeScan[T]) get(view *state.View, scan func() T) T {
	var every time.Duration
	if view != nil {
		every = time.Duration(len(view.Config.Routes)/100) * 100 * time.Millisecond
	}

	s.mu.Lock()
	defer s.mu.Unlock()
	if time.Since(s.at) >= every {
		s.at, s.result = time.Now(), scan()
	}
	return s.result
}
