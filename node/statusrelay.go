package node

import (
	"cmp"
	"context"

	"google.golang.org/grpc"

	"github.com/iapmesh/iapmesh/cluster/peer"
	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node/internal/statusrelay"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// relayStatus lets this control node answer status requests as a follower, and serve followers as the leader.
func (a *assembly) relayStatus(nodes grpc.ServiceRegistrar) {
	config := statusrelay.Config{
		NodeID: a.id.NodeID, Views: a.source, ViewAge: a.freshness.Age, Now: a.env.Now,
		Connect: a.connectOnce, Authorize: a.authorizeStatus, EngineHealth: func() error { return nil },
	}
	if a.etcd != nil {
		config.EngineHealth = a.etcd.Healthy
	}

	a.control.Tracker.FollowerStatus = statusrelay.New(config).Status
	iapmeshv1.RegisterClusterServiceServer(nodes,
		statusrelay.Server{Caller: peer.FromContext, Status: a.control.Tracker.StatusFor})
}

func (a *assembly) authorizeStatus(ctx context.Context) error {
	by, err := a.callerAdmin(ctx)
	if err != nil {
		return err
	}
	return by.Role.Require(keyring.Viewer, cmp.Or(by.Email, by.Name), "get status")
}

// connectOnce returns a gRPC connection to a node that is already through TLS, and that never reconnects.
func (a *assembly) connectOnce(ctx context.Context, id, address string) (statusrelay.Conn, error) {
	transport, err := a.dialer.Dial(ctx, peer.ProtoMesh, id, address)
	if err != nil {
		return nil, err
	}

	conn, err := grpc.NewClient("passthrough:///"+id, transport.DialOptions()...)
	if err != nil {
		_ = transport.Close()
		return nil, fault.New(fault.Internal, "connect to node %s: %w", id, err)
	}
	return singleConn{conn, transport}, nil
}

// singleConn also closes its transport, which gRPC takes over only when a call gets under way.
type singleConn struct {
	*grpc.ClientConn
	transport *peer.Conn
}

func (c singleConn) Close() error {
	defer c.transport.Close()
	return c.ClientConn.Close()
}
