package replica_test

import (
	"context"
	"fmt"
	"slices"
	"strings"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/grpc"

	"github.com/iapmesh/iapmesh/cluster/replica"
	"github.com/iapmesh/iapmesh/cluster/statemap"
	"github.com/iapmesh/iapmesh/cluster/store"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
	"github.com/iapmesh/iapmesh/testkit/must"
)

// memoryStream is a follower's stream without a network.
type memoryStream struct {
	grpc.ServerStream
	ctx       context.Context
	requests  chan *iapmeshv1.FollowRequest
	responses chan *iapmeshv1.FollowResponse
}

func (s *memoryStream) Context() context.Context { return s.ctx }

func (s *memoryStream) Send(m *iapmeshv1.FollowResponse) error {
	s.responses <- m
	return nil
}

func (s *memoryStream) Recv() (*iapmeshv1.FollowRequest, error) {
	select {
	case m := <-s.requests:
		return m, nil
	case <-s.ctx.Done():
		return nil, s.ctx.Err()
	}
}

func (s *memoryStream) ping() {
	s.requests <- &iapmeshv1.FollowRequest{Message: &iapmeshv1.FollowRequest_Ping{Ping: &iapmeshv1.Ping{Nonce: 1}}}
}

// received describes the messages since its last call. Each is either "pong", or a commit's index followed
// by its keys.
func (s *memoryStream) received() (messages []string) {
	synctest.Wait()
	for len(s.responses) > 0 {
		change := (<-s.responses).GetChange()
		if change == nil {
			messages = append(messages, "pong")
			continue
		}

		text := fmt.Sprint(change.Revision.Index)
		for _, e := range change.Entries {
			text += " " + e.Key
		}
		messages = append(messages, text)
	}
	return messages
}

func (s *memoryStream) expect(t *testing.T, want ...string) {
	t.Helper()
	if got := s.received(); !slices.Equal(got, want) {
		t.Errorf("the follower received %q, want %q", got, want)
	}
}

// fleet is a server whose followers are named node-0, node-1 and so on. Keys that start with "routine/" are
// routine, no follower receives "leader/", and "only/NODE" goes to that node and to node-2, which relays.
// The first commit has index 2.
type fleet struct {
	state     *statemap.Map
	followers []*memoryStream
	trims     atomic.Int32
}

func startFleet(t *testing.T, size int) *fleet {
	t.Helper()
	f := &fleet{state: statemap.New(store.Revision{Epoch: 1, Term: 1, Index: 1}, 1024)}
	server := must.Get(replica.NewServer(replica.ServerConfig{
		Reader: f.state, MeshID: mesh,
		Scope: func(context.Context, string, store.Revision) (string, func(string) bool, error) {
			return "all", func(key string) bool { return !strings.HasPrefix(key, "leader/") }, nil
		},
		Trim: func(_ string, value []byte) []byte {
			f.trims.Add(1)
			return value
		},
		Recipient: func(key string, _ []byte) string {
			_, node, _ := strings.Cut(key, "only/")
			return node
		},
		Relays:  func(node string) bool { return node == "node-2" },
		Routine: func(e store.Entry) bool { return strings.HasPrefix(e.Key, "routine/") },
	}))

	for i := range size {
		s := &memoryStream{ctx: t.Context(), requests: make(chan *iapmeshv1.FollowRequest, 1),
			responses: make(chan *iapmeshv1.FollowResponse, 100)}
		s.requests <- &iapmeshv1.FollowRequest{
			Message: &iapmeshv1.FollowRequest_Start{Start: &iapmeshv1.FollowStart{MeshId: mesh}}}
		go server.Follow(fmt.Sprintf("node-%d", i), s)
		s.expect(t, "1")
		f.followers = append(f.followers, s)
	}
	return f
}

func (f *fleet) commit(keys ...string) {
	change := store.Change{Revision: f.state.Revision()}
	change.Revision.Index++
	for _, key := range keys {
		change.Entries = append(change.Entries, store.Entry{Key: key, Value: []byte("v"), Revision: change.Revision})
	}

	txn := f.state.Current().Edit()
	txn.Apply(change.Entries)
	f.state.Publish(txn.Commit(change.Revision), []store.Change{change})
	synctest.Wait()
}

const largeFleet = 40

func TestBatchedCommitsAreFlushedBeforeNextPong(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		f := startFleet(t, largeFleet)
		for _, key := range []string{"leader/a", "routine/a", "leader/b", "routine/b", "leader/c", "leader/d"} {
			f.commit(key)
		}
		f.followers[0].expect(t)

		f.followers[0].ping()
		f.followers[0].expect(t, "3 routine/a", "5 routine/b", "7", "pong")
		f.followers[1].expect(t)
	})
}

func TestRevocationIsReplicatedWithoutBatchingDelay(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		f := startFleet(t, largeFleet)
		f.commit("routine/a")
		f.commit("revocation/ana", "routine/b")

		for _, s := range f.followers {
			s.expect(t, "2 routine/a", "3 revocation/ana routine/b")
		}
	})
}

func TestBatchedCommitIsSentEvenIfFollowerDoesNotPing(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		f := startFleet(t, largeFleet)
		for _, want := range []string{"2 routine/a", "3 routine/a"} {
			f.commit("routine/a")
			<-time.After(1100 * time.Millisecond)
			f.followers[0].expect(t, want)
		}
	})
}

func TestSmallMeshDoesNotDelayCommits(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		f := startFleet(t, 3)
		f.commit("routine/a")
		f.commit("leader/a")
		f.followers[0].expect(t, "2 routine/a", "3")
	})
}

func TestWriteAddressedToOneNodeIsReplicatedOnlyToThatNodeAndRelays(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		f := startFleet(t, 3)
		f.commit("a", "only/node-1")
		f.followers[0].expect(t, "2 a")
		f.followers[1].expect(t, "2 a only/node-1")
		f.followers[2].expect(t, "2 a only/node-1")
	})
}

func TestCommitIsTrimmedOnceForAllFollowers(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		f := startFleet(t, largeFleet)
		f.commit("a", "b")
		if got := f.trims.Load(); got != 2 {
			t.Errorf("Trim was called %d times for two entries, want 2 regardless of the number of followers", got)
		}
	})
}
