package fanout_test

import (
	"context"
	"net"
	"sync/atomic"
	"syscall"
	"testing"
	"testing/synctest"

	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/protobuf/types/known/emptypb"

	"github.com/iapmesh/iapmesh/cluster/fleet/fanout"
	"github.com/iapmesh/iapmesh/keyring"
)

func TestUnresponsiveNodesDoNotDelayCallsToLiveNodes(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		var nodes []*keyring.Node
		for range 300 {
			nodes = append(nodes, &keyring.Node{Silent: true}, &keyring.Node{State: keyring.NodeExpired},
				&keyring.Node{Name: "live"})
		}

		var live, silent atomic.Int32
		timeout := make(chan struct{})
		go fanout.Each(nodes, func(n *keyring.Node) {
			if n.Name == "live" {
				live.Add(1)
				return
			}
			silent.Add(1)
			<-timeout
		})
		synctest.Wait()
		if live.Load() != 300 || silent.Load() != 256 {
			t.Errorf("queried %d live and %d silent nodes, want 300 and 256", live.Load(), silent.Load())
		}

		close(timeout)
		synctest.Wait()
		if silent.Load() != 600 {
			t.Errorf("queried %d silent nodes in the end, want 600", silent.Load())
		}
	})
}

// This test uses a real gRPC client, so that it fails if gRPC rewords its dial errors.
func TestExplainClassifiesCallFailures(t *testing.T) {
	t.Parallel()
	ended, cancel := context.WithCancel(t.Context())
	cancel()

	for _, tc := range []struct {
		ctx  context.Context
		err  error
		want fanout.Failure
	}{
		{t.Context(), syscall.ECONNREFUSED, fanout.Failure{Cause: "connection refused", Unreachable: true, Refused: true}},
		{t.Context(), syscall.EHOSTUNREACH, fanout.Failure{Cause: "no route to host", Unreachable: true}},
		{ended, syscall.ECONNREFUSED, fanout.Failure{Cause: "timed out before it was queried"}},
	} {
		dial := func(*keyring.Node) (*grpc.ClientConn, error) {
			return grpc.NewClient("passthrough:///node", grpc.WithTransportCredentials(insecure.NewCredentials()),
				grpc.WithContextDialer(func(context.Context, string) (net.Conn, error) { return nil, tc.err }))
		}
		_, err := fanout.Call(tc.ctx, dial, &keyring.Node{}, func(conn *grpc.ClientConn) (*emptypb.Empty, error) {
			return nil, conn.Invoke(tc.ctx, "/Service/Method", &emptypb.Empty{}, &emptypb.Empty{})
		})

		if got := fanout.Explain(err); got != tc.want {
			t.Errorf("Explain = %+v, want %+v", got, tc.want)
		}
	}
}
