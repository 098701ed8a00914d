package leaderclient_test

import (
	"context"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/iapmesh/iapmesh/cluster/leaderclient"
	"github.com/iapmesh/iapmesh/cluster/peer"
	"github.com/iapmesh/iapmesh/internal/fault"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// trackedNode is a client with Track running. Its fake calls never use the connection.
type trackedNode struct {
	*leaderclient.Client
	hasLeader atomic.Bool
	attempts  atomic.Int64
}

func startTracking(t *testing.T) *trackedNode {
	dialer, err := peer.NewDialer(peer.DialConfig{})
	if err != nil {
		t.Fatal(err)
	}
	n := &trackedNode{Client: &leaderclient.Client{Dialer: dialer, ControlNodes: func() []leaderclient.ControlNode {
		return []leaderclient.ControlNode{{NodeID: "a", Address: "a.invalid:7443"}}
	}}}

	var tracking sync.WaitGroup
	tracking.Go(func() { n.Track(t.Context(), n.stream) })
	t.Cleanup(func() {
		tracking.Wait()
		n.Close()
	})
	synctest.Wait()
	return n
}

func (n *trackedNode) call(context.Context, iapmeshv1.MeshServiceClient, ...grpc.CallOption) error {
	n.attempts.Add(1)
	if !n.hasLeader.Load() {
		return status.Error(codes.Unavailable, "no quorum")
	}
	return nil
}

func (n *trackedNode) stream(ctx context.Context, c iapmeshv1.MeshServiceClient, found func(), _ ...grpc.CallOption) error {
	if err := n.call(ctx, c); err != nil {
		return err
	}
	found()
	<-ctx.Done()
	return nil
}

func TestConcurrentCallsShareOneLeaderSearchWithBackoff(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		n := startTracking(t)
		time.Sleep(time.Minute)
		n.attempts.Store(0)
		ctx, cancel := context.WithTimeout(t.Context(), 10*time.Second)
		defer cancel()

		var calls sync.WaitGroup
		for range 8000 {
			calls.Go(func() {
				err := n.Call(ctx, "renew", n.call)
				if !fault.Is(err, fault.Unavailable) || !strings.Contains(err.Error(), "no quorum") {
					t.Errorf("Call: got error %v, want Unavailable with the reason \"no quorum\"", err)
				}
			})
		}
		calls.Wait()

		if got := n.attempts.Load(); got > 22 {
			t.Errorf("attempts in 10 s = %d, want at most 22: one per second by the search, and one by all calls together",
				got)
		}
	})
}

func TestWaitingCallsResumePromptlyAfterElection(t *testing.T) {
	t.Parallel()
	for outage, within := range map[time.Duration]time.Duration{
		time.Second:     leaderclient.RetryEvery,
		5 * time.Second: leaderclient.RetryEvery,
		time.Hour:       time.Second,
	} {
		synctest.Test(t, func(t *testing.T) {
			n := startTracking(t)
			var calls sync.WaitGroup
			for range 100 {
				calls.Go(func() {
					if err := n.Call(t.Context(), "renew", n.call); err != nil {
						t.Errorf("waiting call failed: %v", err)
					}
				})
			}

			time.Sleep(outage)
			n.hasLeader.Store(true)
			elected := time.Now()
			calls.Wait()

			if took := time.Since(elected); took > within {
				t.Errorf("after an outage of %s, the calls took %s, want at most %s", outage, took, within)
			}
		})
	}
}

func TestCallSucceedsWhileLeaderRefusesTrackingStream(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		n := startTracking(t)
		time.Sleep(time.Minute)
		ctx, cancel := context.WithTimeout(t.Context(), time.Millisecond)
		defer cancel()

		err := n.Call(ctx, "confirm", func(context.Context, iapmeshv1.MeshServiceClient, ...grpc.CallOption) error {
			return nil
		})

		if err != nil {
			t.Errorf("Call failed, want it to succeed although the tracking stream is refused: %v", err)
		}
	})
}
