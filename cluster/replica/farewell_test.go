package replica_test

import (
	"context"
	"strings"
	"testing"

	"google.golang.org/grpc"

	"github.com/iapmesh/iapmesh/cluster/replica"
	"github.com/iapmesh/iapmesh/cluster/store"
	"github.com/iapmesh/iapmesh/internal/fault"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
	"github.com/iapmesh/iapmesh/testkit/txntest"
	"github.com/iapmesh/iapmesh/testkit/waittest"
)

// A revoked node receives all commits up to the one that revokes its own record, and nothing after it.
// Without that commit, it would keep serving from its last view.
func TestRevokedNodeReceivesCommitsOnlyUpToItsRevocation(t *testing.T) {
	t.Parallel()
	s := newStore(t)
	src := serve(t, replica.WithLinger(replica.ServerConfig{
		Reader: s, Own: func(node string) string { return "node/" + node },
		Recheck: func(node string) error { // checks the current state, which may be ahead of what the stream has sent
			if e, err := s.Get(context.Background(), "node/"+node); err == nil && string(e.Value) == "revoked" {
				return fault.New(fault.Denied, "%s is revoked", node)
			}
			return nil
		},
		Scope: func(context.Context, string, store.Revision) (string, func(string) bool, error) {
			return "v1", func(key string) bool { return !strings.HasPrefix(key, "secret/") }, nil
		},
	}, patience))

	r, _ := open(t, config(t.TempDir(), dial(t, src)))
	txntest.Wait(t, r, txntest.Commit(t, s, txntest.Put("node/node-1", "active")))

	txntest.Commit(t, s, txntest.Put("before", "1", "secret/x", "1"))
	revokedAt := txntest.Commit(t, s, txntest.Put("node/node-1", "revoked", "key", "revoked"))
	txntest.Commit(t, s, txntest.Put("after", "1"))

	txntest.Wait(t, r, revokedAt)
	waittest.Eventually(t, "the replica has been disconnected and has retried", func() bool { return src.streams.Load() > 2 })
	if got := dump(t, r); r.Revision() != revokedAt || !strings.Contains(got, "revoked") ||
		!strings.Contains(got, "before") || strings.Contains(got, "secret/x") || strings.Contains(got, "after") {
		t.Errorf("replica has %s at revision %v, want everything except secrets, up to revision %v",
			got, r.Revision(), revokedAt)
	}
}

// scriptedSource sends its first message, waits until the node's disk is busy writing it, sends the rest,
// and then denies the node.
type scriptedSource struct {
	iapmeshv1.MeshServiceClient
	grpc.ClientStream
	messages []*iapmeshv1.Change
	sent     int
	busy     chan struct{} // closed once the node's disk is busy
	ended    chan struct{} // closed once the node has ended the stream
}

func (s *scriptedSource) Follow(
	ctx context.Context, _ ...grpc.CallOption,
) (grpc.BidiStreamingClient[iapmeshv1.FollowRequest, iapmeshv1.FollowResponse], error) {
	context.AfterFunc(ctx, func() { close(s.ended) })
	return s, nil
}

func (s *scriptedSource) Send(*iapmeshv1.FollowRequest) error { return nil }

func (s *scriptedSource) Recv() (*iapmeshv1.FollowResponse, error) {
	if s.sent == len(s.messages) {
		return nil, fault.New(fault.Denied, "revoked")
	}
	if s.sent > 0 {
		<-s.busy
	}
	m := s.messages[s.sent]
	s.sent++
	return &iapmeshv1.FollowResponse{Message: &iapmeshv1.FollowResponse_Change{Change: m}}, nil
}

// blockingSeal simulates a disk that is busy until the stream has ended.
type blockingSeal struct {
	seal
	src *scriptedSource
}

func (l blockingSeal) Seal(plaintext, context []byte) ([]byte, error) {
	close(l.src.busy)
	<-l.src.ended
	return l.seal.Seal(plaintext, context)
}

// The last message that a source sends to a denied node is its revocation. The node must not lose that
// message if its disk is busy at the time.
func TestChangesReceivedBeforeStreamEndAreApplied(t *testing.T) {
	t.Parallel()
	for range 20 { // repeat, because the outcome could depend on scheduling
		messages := append(replica.Parts(resetChange(3, "a"), "all"), replica.Parts(commitChange(4, "b", false), "")...)
		src := &scriptedSource{messages: messages, busy: make(chan struct{}), ended: make(chan struct{})}
		left := make(chan struct{})
		dials := 0 // accessed only by Run's goroutine

		cfg := config(t.TempDir(), dial(t))
		cfg.Seal = blockingSeal{newSeal("node"), src}
		cfg.Dial = func(context.Context) (iapmeshv1.MeshServiceClient, string, error) {
			if dials++; dials == 1 {
				return src, "script", nil
			}
			if dials == 2 {
				close(left)
			}
			return nil, "", fault.New(fault.Denied, "revoked")
		}

		r, stop := open(t, cfg)
		<-left
		if got := r.Revision(); got != revisionAt(4) {
			t.Fatalf("replica revision = %v, want %v, the last one sent", got, revisionAt(4))
		}
		stop()
	}
}
