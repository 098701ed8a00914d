package followsource

import (
	"context"
	"maps"
	"slices"
	"time"

	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/internal/revision"
	"github.com/iapmesh/iapmesh/internal/wait"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// returnEvery is the longest interval at which a node that follows another region probes its own. Jitter
// shortens it by up to half, so that a region's nodes do not all move at once.
const returnEvery = 30 * time.Second

// returnHome moves the stream back to a control node in this node's region, as soon as that control node has
// caught up and is in contact with the leader. It returns when ctx is done.
func (s *Selector) returnHome(ctx context.Context, have func() revision.Revision) {
	for wait.Sleep(ctx, wait.Jitter(returnEvery)) == nil {
		home := s.Home()
		if len(home) == 0 || !s.followsNoneOf(home) {
			continue
		}

		candidates := s.others()
		maps.DeleteFunc(candidates,
			func(id string, _ iapmeshv1.MeshServiceClient) bool { return !slices.Contains(home, id) })
		near := probeAll(ctx, candidates, s.MeshID, have(), isCurrent)
		if near == nil || !s.followsNoneOf(home) {
			continue
		}

		s.mu.Lock()
		s.next = near
		s.current.cancel(fault.New(fault.Unavailable, "a control node in this region is available again"))
		s.mu.Unlock()
	}
}

// followsNoneOf reports whether the node has an open stream from a control node that is not listed.
func (s *Selector) followsNoneOf(ids []string) bool {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.current != nil && s.current.ctx.Err() == nil && !slices.Contains(ids, s.current.nodeID)
}
