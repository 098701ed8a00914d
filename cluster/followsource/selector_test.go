package followsource_test

import (
	"context"
	"errors"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/grpc"

	"github.com/iapmesh/iapmesh/cluster/followsource"
	"github.com/iapmesh/iapmesh/internal/revision"
	"github.com/iapmesh/iapmesh/internal/wait"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// deadline is the time within which a node must reach a control node that has a revocation.
const deadline = 15 * time.Second

// controlNode is a fake control node that sends one message per second on each stream.
type controlNode struct {
	iapmeshv1.MeshServiceClient

	mu          sync.Mutex
	index       uint64
	lostLeader  time.Time // zero while the node has contact with the leader
	unreachable bool      // whether the node's packets are dropped
	sending     bool      // whether the node is in the middle of sending its full state
	streams     int
}

func (n *controlNode) change(f func()) {
	n.mu.Lock()
	defer n.mu.Unlock()
	f()
}

func (n *controlNode) loseLeader() { n.change(func() { n.lostLeader = time.Now() }) }

func (n *controlNode) Follow(
	ctx context.Context, _ ...grpc.CallOption,
) (iapmeshv1.MeshService_FollowClient, error) {
	n.change(func() { n.streams++ })
	return &fakeStream{ctx: ctx, node: n}, nil
}

// response returns the node's next message, or nil if the node is unreachable.
func (n *controlNode) response() *iapmeshv1.FollowResponse {
	n.mu.Lock()
	defer n.mu.Unlock()

	switch {
	case n.unreachable:
		return nil
	case n.sending:
		return &iapmeshv1.FollowResponse{
			Message: &iapmeshv1.FollowResponse_Change{Change: &iapmeshv1.Change{Reset_: true, More: true}}}
	}

	pong := &iapmeshv1.Pong{Revision: &iapmeshv1.Revision{Epoch: 1, Index: n.index}}
	if !n.lostLeader.IsZero() {
		pong.AgeMs = uint64(time.Since(n.lostLeader).Milliseconds())
	}
	return &iapmeshv1.FollowResponse{Message: &iapmeshv1.FollowResponse_Pong{Pong: pong}}
}

type fakeStream struct {
	grpc.ClientStream
	ctx   context.Context
	node  *controlNode
	pause time.Duration
}

func (s *fakeStream) Send(*iapmeshv1.FollowRequest) error { return nil }

func (s *fakeStream) Recv() (*iapmeshv1.FollowResponse, error) {
	for wait.Sleep(s.ctx, s.pause) == nil {
		s.pause = time.Second
		if m := s.node.response(); m != nil {
			return m, nil
		}
	}
	return nil, errors.New("canceled")
}

// follower is a node of a large mesh that prefers the control node "near".
type follower struct {
	nodes map[string]*controlNode

	mu       sync.Mutex
	followed []string // the source of each stream so far
	index    uint64
}

func (f *follower) Follow(context.Context) (iapmeshv1.MeshServiceClient, string, error) {
	return f.nodes["near"], "near", nil
}

func (f *follower) FollowCandidates() map[string]iapmeshv1.MeshServiceClient {
	clients := map[string]iapmeshv1.MeshServiceClient{}
	for id, n := range f.nodes {
		clients[id] = n
	}
	return clients
}

func (f *follower) revision() revision.Revision {
	f.mu.Lock()
	defer f.mu.Unlock()
	return revision.Revision{Epoch: 1, Index: f.index}
}

// replicate follows one stream until it ends.
func (f *follower) replicate(ctx context.Context, selector *followsource.Selector) {
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()

	client, id, _ := selector.Dial(ctx)
	f.mu.Lock()
	f.followed = append(f.followed, id)
	f.mu.Unlock()

	stream, _ := client.Follow(ctx)
	for m, err := stream.Recv(); err == nil; m, err = stream.Recv() {
		f.mu.Lock()
		f.index = max(f.index, m.GetPong().GetRevision().GetIndex())
		f.mu.Unlock()
	}
}

func startFollower(t *testing.T, others ...string) *follower {
	f := &follower{nodes: map[string]*controlNode{"near": {}}}
	for _, id := range others {
		f.nodes[id] = &controlNode{}
	}

	selector := &followsource.Selector{Sources: f, Nodes: func() int { return 5000 },
		Home: func() []string { return []string{"near"} }}
	go func() { _ = selector.Run(t.Context(), f.revision) }()
	go func() {
		for t.Context().Err() == nil {
			f.replicate(t.Context(), selector)
		}
	}()

	time.Sleep(time.Minute)
	synctest.Wait()
	return f
}

func (f *follower) wantSwitches(t *testing.T, switches int, source string) {
	t.Helper()
	f.mu.Lock()
	defer f.mu.Unlock()

	if len(f.followed) != switches+1 || f.followed[switches] != source {
		t.Errorf("followed control nodes = %v, want %d switches that end at %s", f.followed, switches, source)
	}
}

func TestHealthyFollowerSendsNoProbes(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		f := startFollower(t, "far")

		f.wantSwitches(t, 0, "near")
		if got := f.nodes["far"].streams; got != 0 {
			t.Errorf("probes = %d, want none", got)
		}
	})
}

func TestFollowerSwitchesToOnlyUpToDateControlNode(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		f := startFollower(t, "a", "b", "c", "d", "stale", "current")

		f.nodes["near"].loseLeader()
		f.nodes["stale"].loseLeader()
		for _, id := range []string{"a", "b", "c", "d"} {
			f.nodes[id].change(func() { f.nodes[id].unreachable = true })
		}
		time.Sleep(deadline)

		f.wantSwitches(t, 1, "current")
	})
}

func TestLeaderlessOutageLimitsProbesAndFollowsNewerCommit(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		f := startFollower(t, "far")
		near, far := f.nodes["near"], f.nodes["far"]

		const outage = 10 * time.Minute
		near.loseLeader()
		time.Sleep(time.Second) // control nodes hear from the leader at different times
		far.loseLeader()
		time.Sleep(outage)

		f.wantSwitches(t, 0, "near")
		far.change(func() {
			if limit := int(outage / (3500 * time.Millisecond)); far.streams > limit {
				t.Errorf("probes = %d, want at most %d", far.streams, limit)
			}
		})

		// A control node can have a commit that the others lack, even without a leader.
		far.change(func() { far.index++ })
		time.Sleep(deadline)
		if got := f.revision().Index; got != 1 {
			t.Errorf("follower's revision index = %d, want 1", got)
		}

		time.Sleep(outage)
		f.wantSwitches(t, 1, "far")
	})
}

func TestFollowerStaysInItsRegionAfterAnElection(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		f := startFollower(t, "far")
		near, far := f.nodes["near"], f.nodes["far"]

		for range 50 { // some of these elections end during a probe
			near.loseLeader()
			far.loseLeader()
			time.Sleep(20 * time.Second)

			far.change(func() { far.lostLeader = time.Time{} })
			time.Sleep(400 * time.Millisecond)
			near.change(func() { near.lostLeader = time.Time{} })
			time.Sleep(2 * time.Second)
		}

		f.wantSwitches(t, 0, "near")
	})
}

func TestFollowerDoesNotSwitchSourceDuringLongDownload(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		f := startFollower(t, "far")

		f.nodes["near"].change(func() { f.nodes["near"].sending = true })
		time.Sleep(time.Minute)

		f.wantSwitches(t, 0, "near")
	})
}

func TestFollowerSwitchesBackToNearbyNodeOnceItCatchesUp(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		f := startFollower(t, "far")
		near := f.nodes["near"]

		near.loseLeader()
		time.Sleep(10 * time.Minute)
		f.wantSwitches(t, 1, "far")

		f.nodes["far"].change(func() { f.nodes["far"].index = 7 })
		time.Sleep(2 * time.Second)
		near.change(func() { near.lostLeader = time.Time{} })
		time.Sleep(10 * time.Minute)
		f.wantSwitches(t, 1, "far") // near has not caught up

		near.change(func() { near.index = 7 })
		time.Sleep(35 * time.Second)
		f.wantSwitches(t, 2, "near")

		time.Sleep(time.Hour)
		f.wantSwitches(t, 2, "near")
	})
}
