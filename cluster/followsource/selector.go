// Package followsource moves a node's replication stream to a control node that has newer state.
//
// A control node that is cut off from the leader keeps answering its followers, but receives no revocations.
// A [Selector] notices that the stream has stalled, and probes all other control nodes in parallel. It keeps
// the stream until another control node proves to be better. During an outage without any leader, nodes
// therefore stay where they are, and send each control node one ping every few seconds over an existing
// connection. A node that has moved to another region returns once its own region has a leader again.
//
// The package only chooses the source. Package cluster/replica runs the stream.
package followsource

import (
	"cmp"
	"context"
	"math/rand/v2"
	"sync"
	"time"

	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/internal/revision"
	"github.com/iapmesh/iapmesh/internal/wait"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// These intervals keep the time from a revocation to the switch below 15 seconds.
const (
	// StaleAfter is how long a node may go without a new commit or a confirmation from the leader before it
	// looks for another source. An ordinary election takes less time.
	StaleAfter = 5 * time.Second

	checkEvery = time.Second
	probeEvery = 7 * time.Second // upper bound; jitter shortens the interval by up to half
	// settleTime lets the current source catch up before a switch. After an election, the control nodes hear
	// from the new leader at slightly different times, and nodes should stay in their own region.
	settleTime = 1500 * time.Millisecond

	// All nodes become stale together when the leader is lost, so a large mesh spreads out the first probes.
	spreadPerNode = 500 * time.Microsecond
	maxSpread     = 2500 * time.Millisecond
)

// Sources is a node's set of control nodes.
type Sources interface {
	// Follow connects to the next control node in the node's order of preference.
	Follow(ctx context.Context) (client iapmeshv1.MeshServiceClient, nodeID string, err error)
	// FollowCandidates returns clients for all other control nodes that the node may follow, by node ID.
	FollowCandidates() map[string]iapmeshv1.MeshServiceClient
}

// Selector chooses the control node that a replica follows. Pass Dial to the replica, and call Run.
type Selector struct {
	MeshID  string
	Sources Sources
	Nodes   func() int // number of nodes in the mesh; may be nil
	// Home returns the IDs of the control nodes in this node's region. If it is nil, the node stays wherever it
	// has moved.
	Home func() []string
	// Patience, if nonzero, overrides StaleAfter. It is for nodes that share their CPU cores with thousands of
	// other nodes.
	Patience time.Duration

	mu        sync.Mutex
	next      *source   // the result of Find, until Dial uses it
	current   *stream   // the most recent stream, or nil
	confirmed time.Time // when the followed state was last known to be current
}

// source is a connection to a control node.
type source struct {
	id     string
	client iapmeshv1.MeshServiceClient
}

// Dial returns the control node that Find has chosen, or else the next one in order of preference.
func (s *Selector) Dial(ctx context.Context) (client iapmeshv1.MeshServiceClient, nodeID string, err error) {
	s.mu.Lock()
	next := s.next
	s.next = nil
	s.mu.Unlock()

	if next != nil {
		client, nodeID = next.client, next.id
	} else if client, nodeID, err = s.Sources.Follow(ctx); err != nil {
		return nil, nodeID, err
	}
	return observedClient{MeshServiceClient: client, selector: s, nodeID: nodeID}, nodeID, nil
}

// Run ends the replica's stream whenever it has stalled and a better source exists, or the node can return
// to its own region, until ctx is done. have returns the replica's revision.
func (s *Selector) Run(ctx context.Context, have func() revision.Revision) error {
	var returning sync.WaitGroup
	defer returning.Wait()
	if s.Home != nil {
		returning.Go(func() { s.returnHome(ctx, have) })
	}

	for s.Find(ctx, have, s.stalled) {
		s.mu.Lock()
		if s.current != nil {
			s.current.cancel(fault.New(fault.Unavailable,
				"the control node has no recent contact with a leader, and another control node is more current"))
		}
		s.mu.Unlock()
	}
	return nil
}

// Find blocks until stale reports true and another control node either has a later revision than have, or
// the same revision and contact with the leader. The next call to Dial returns that control node. Find
// returns false once ctx is done.
func (s *Selector) Find(ctx context.Context, have func() revision.Revision, stale func() bool) bool {
	var due time.Time // when to probe next; zero while the node is not stale
	for range wait.Ticks(ctx, checkEvery) {
		if !stale() {
			due = time.Time{}
			continue
		}
		if due.IsZero() {
			due = time.Now().Add(s.spread())
		}
		if time.Until(due) >= checkEvery || wait.Sleep(ctx, time.Until(due)) != nil {
			continue
		}

		due = time.Now().Add(wait.Jitter(probeEvery))
		candidate := probeAll(ctx, s.others(), s.MeshID, have(), improves)
		if candidate == nil || wait.Sleep(ctx, settleTime) != nil || !stale() {
			continue
		}

		s.mu.Lock()
		s.next, s.confirmed = candidate, time.Now() // the new source gets a full StaleAfter
		s.mu.Unlock()
		return true
	}
	return false
}

func (s *Selector) spread() time.Duration {
	if s.Nodes == nil {
		return 0
	}
	return rand.N(min(time.Duration(s.Nodes())*spreadPerNode, maxSpread) + 1) //nolint:gosec // spreads load
}

// others returns the candidates except for the current source, where a probe would replace the node's stream.
func (s *Selector) others() map[string]iapmeshv1.MeshServiceClient {
	candidates := s.Sources.FollowCandidates()

	s.mu.Lock()
	defer s.mu.Unlock()
	if s.current != nil && s.current.ctx.Err() == nil {
		delete(candidates, s.current.nodeID)
	}
	return candidates
}

func (s *Selector) stalled() bool {
	s.mu.Lock()
	defer s.mu.Unlock()
	return time.Since(s.confirmed) >= cmp.Or(s.Patience, StaleAfter)
}

// confirm records that the followed state was current the given time ago.
func (s *Selector) confirm(age time.Duration) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if at := time.Now().Add(-age); at.After(s.confirmed) {
		s.confirmed = at
	}
}
