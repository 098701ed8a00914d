package leaderclient_test

import (
	"context"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/iapmesh/iapmesh/cluster/leaderclient"
	"github.com/iapmesh/iapmesh/cluster/peer"
	"github.com/iapmesh/iapmesh/internal/rpc"
	"github.com/iapmesh/iapmesh/internal/wait"
)

func TestIdempotentCallFailsOverFromReplacedLeader(t *testing.T) {
	t.Parallel()
	const s, never = time.Second, time.Hour
	for name, tc := range map[string]struct {
		idempotent     bool
		oldTakes       time.Duration // how long the old leader takes to answer a call
		elected, ready time.Duration // when the new leader is announced, and when it accepts calls
		want           bool
	}{
		"old leader vanished":          {true, never, 2 * s, 2 * s, true},
		"new leader is not ready":      {true, never, 0, s, true},
		"slow leader":                  {true, 4 * s, never, never, true},
		"slow leader and a wrong hint": {true, 3 * s / 2, 0, never, true},
		"call is not idempotent":       {false, never, 2 * s, 2 * s, false},
	} {
		synctest.Test(t, func(t *testing.T) {
			dialer, err := peer.NewDialer(peer.DialConfig{})
			if err != nil {
				t.Fatal(err)
			}

			began := time.Now()
			nodes := []leaderclient.ControlNode{{NodeID: "old", Address: "old.invalid:1"}, {NodeID: "new", Address: "new.invalid:1"}}
			client := &leaderclient.Client{Dialer: dialer, ControlNodes: func() []leaderclient.ControlNode { return nodes }}
			client.Leader = func() (string, string) {
				if time.Since(began) < tc.elected {
					return nodes[0].NodeID, nodes[0].Address
				}
				return nodes[1].NodeID, nodes[1].Address
			}
			defer client.Close()

			ctx, cancel := context.WithTimeout(t.Context(), 5*s)
			defer cancel()
			if tc.idempotent {
				ctx = rpc.WithIdempotent(ctx)
			}

			err = client.CallConn(ctx, func(ctx context.Context, conn grpc.ClientConnInterface, _ ...grpc.CallOption) error {
				if strings.HasSuffix(conn.(*grpc.ClientConn).Target(), nodes[0].Address) {
					return status.FromContextError(wait.Sleep(ctx, tc.oldTakes)).Err()
				}
				if time.Since(began) < tc.ready {
					return status.Error(codes.Unavailable, "not the leader")
				}
				return nil
			})

			if (err == nil) != tc.want {
				t.Errorf("%s: want success = %t, got error %v", name, tc.want, err)
			}
		})
	}
}
