package reverse_test

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"net"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/iapmesh/iapmesh/node/proxy/nat/reverse"
)

func TestDeadNodesAreDialedWithBackoff(t *testing.T) {
	t.Parallel()
	for name, tc := range map[string]struct {
		silent bool
		most   int64 // maximum dial attempts per second
	}{"before the leader knows": {false, 15}, "silent": {true, 3}} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			synctest.Test(t, func(t *testing.T) {
				var ids []string
				for i := range 200 {
					ids = append(ids, fmt.Sprint(i))
				}

				var dials, firstNodeDials atomic.Int64
				var firstIsBack atomic.Bool
				k := &reverse.Connector{Logger: slog.New(slog.DiscardHandler),
					Nodes:  func() ([]string, <-chan struct{}) { return ids, nil },
					Silent: func(id string) bool { return tc.silent && (id != "0" || !firstIsBack.Load()) },
					Dial: func(_ context.Context, id string) (net.Conn, error) {
						dials.Add(1)
						if id == "0" {
							firstNodeDials.Add(1)
						}
						return nil, errors.New("connection refused")
					}}

				var running sync.WaitGroup
				running.Go(func() { _ = k.Run(t.Context()) })
				t.Cleanup(running.Wait)

				time.Sleep(10 * time.Second)
				dials.Store(0)
				time.Sleep(200 * time.Second)
				if got := dials.Load() / 200; got == 0 || got > tc.most {
					t.Errorf("dial attempts per second = %d, want between 1 and %v", got, tc.most)
				}

				firstNodeDials.Store(0)
				firstIsBack.Store(true)
				time.Sleep(3*time.Second + time.Millisecond)
				if tc.silent && firstNodeDials.Load() == 0 {
					t.Error("a node that is no longer silent was not dialed within 3s, want a new attempt")
				}
			})
		})
	}
}

func TestUnresponsiveNodeGetsOneDialAtATime(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		var inFlight, most atomic.Int32
		k := &reverse.Connector{Logger: slog.New(slog.DiscardHandler),
			Nodes: func() ([]string, <-chan struct{}) { return []string{"eu"}, nil },
			Dial: func(ctx context.Context, _ string) (net.Conn, error) {
				most.Store(max(most.Load(), inFlight.Add(1)))
				defer inFlight.Add(-1)
				<-ctx.Done()
				return nil, ctx.Err()
			}}

		var running sync.WaitGroup
		running.Go(func() { _ = k.Run(t.Context()) })
		t.Cleanup(running.Wait)

		time.Sleep(10 * time.Second)
		most.Store(0)
		time.Sleep(time.Minute)
		if got := most.Load(); got != 1 {
			t.Errorf("concurrent dial attempts = %d, want 1", got)
		}
	})
}
