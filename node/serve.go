package node

import (
	"context"
	"net"
	"time"

	"google.golang.org/grpc"
	healthv1 "google.golang.org/grpc/health/grpc_health_v1"
	"google.golang.org/grpc/keepalive"
	"google.golang.org/grpc/reflection"

	"github.com/iapmesh/iapmesh/cluster/peer"
	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/internal/release/compat"
	"github.com/iapmesh/iapmesh/node/access"
	"github.com/iapmesh/iapmesh/node/control"
	"github.com/iapmesh/iapmesh/node/control/txn"
	"github.com/iapmesh/iapmesh/node/internal/grants"
	"github.com/iapmesh/iapmesh/node/internal/readiness"
	"github.com/iapmesh/iapmesh/node/internal/webhook"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// The bounds of what one call may carry.
const (
	maxNodeMessage  = 4 << 20
	nodeWindow      = 1 << 20  // bytes that a node may send ahead on one stream
	maxAdminMessage = 16 << 20 // a whole mesh.yaml
)

// serveMesh puts the services on the mesh port. Nodes and administrators have a protocol each.
func (a *assembly) serveMesh(ctx context.Context) error {
	nodes, err := a.port.Listen(peer.ProtoMesh, peer.AnyNode)
	if err != nil {
		return err
	}
	admins, err := a.port.Listen(peer.ProtoAdmin, peer.Admin)
	if err != nil {
		return err
	}
	api := a.control
	if api == nil { // it never leads: it answers what every node can, and says who leads
		api = control.New(control.Config{Config: txn.Config{NodeID: a.id.NodeID, Source: a.source, Logger: a.logger,
			Now: a.env.Now, Leader: a.engine.Leader}})
	}
	check := &control.Administrators{Controller: api, Caller: a.callerAdmin}
	adminServer := newGRPC(maxAdminMessage,
		grpc.ChainUnaryInterceptor(api.NameRevoked, check.Unary, a.forwardDenials),
		grpc.ChainStreamInterceptor(api.NameRevokedInStream, a.auditRefusedReadings, check.Stream))
	local := control.Local{Members: a.members, Deny: a.deny}
	memberships := grants.Admin{Tracker: api.Tracker}
	if a.signIns != nil {
		local.Sessions, memberships.Users = a.signIns, a.signIns
		local.Access = access.New(access.Config{Views: a.source, Users: a.signIns, Region: a.config.Region,
			Now: a.env.Now})
	}
	api.Register(compat.Server{Server: adminServer}, local)
	iapmeshv1.RegisterMembershipServiceServer(adminServer, memberships)
	iapmeshv1.RegisterWebhookServiceServer(adminServer, webhook.Admin{Sender: a.webhooks})
	if a.signIns != nil {
		iapmeshv1.RegisterMigrationServiceServer(adminServer, control.SignInExport{Controller: api, Of: a.signIns})
	}
	nodeServer := newGRPC(maxNodeMessage) // of a node that is no control node
	if a.control != nil {
		followers, err := a.newFollowServer()
		if err != nil {
			return err
		}
		mesh := &control.MeshServer{
			Controller: a.control, Caller: callerNode, Source: callerSource, Follower: followers.Follow,
			QuorumRound: a.store.QuorumRound, SignIns: a.signIns, Grants: a.signIns, Providers: a.providers,
			EndEarlier: a.signIns.EndEarlier, RenewOpen: a.signIns.RenewOpen, Consents: a.signIns,
			RenewUndelivered: a.signIns.RenewUndelivered,
		}
		if a.raft != nil {
			mesh.Barrier = a.raft.Barrier
		}
		nodeServer = newGRPC(maxNodeMessage, grpc.ChainUnaryInterceptor(mesh.Limit),
			// With windows that adapt, gRPC sends a ping after each report, and doubles the cost of an idle node.
			grpc.StaticStreamWindowSize(nodeWindow), grpc.StaticConnWindowSize(maxNodeMessage))
		iapmeshv1.RegisterMeshServiceServer(compat.Server{Server: nodeServer}, mesh)
		iapmeshv1.RegisterOwnerRecoveryServiceServer(nodeServer, mesh)
		iapmeshv1.RegisterAdminSessionServiceServer(nodeServer, adminSessionServer{provision: a.control.Provision})
		iapmeshv1.RegisterAccessRequestServiceServer(nodeServer, a.requests)
		iapmeshv1.RegisterGrantServiceServer(nodeServer, mesh)
		iapmeshv1.RegisterReadingServiceServer(nodeServer, readingsForAggregators{assembly: a})
		iapmeshv1.RegisterConsentServiceServer(nodeServer, mesh)
		a.relayStatus(nodeServer)
	}
	iapmeshv1.RegisterReachabilityServiceServer(nodeServer, a.newProber())
	a.serveDoctor(nodeServer, adminServer)
	a.serveConnections(nodeServer, adminServer)
	a.serveTraffic(nodeServer)
	iapmeshv1.RegisterRevocationServiceServer(nodeServer, forwardedDenials{node: a})
	if err := a.serveJoins(); err != nil {
		return err
	}
	if err := a.collect(adminServer); err != nil {
		return err
	}
	if err := a.serveConsoles(adminServer); err != nil {
		return err
	}
	healthv1.RegisterHealthServer(adminServer, readiness.NewServer(func() bool {
		why, _ := a.readiness(ctx)
		return len(why) == 0
	}, ctx.Done()))
	reflection.Register(compat.Server{Server: adminServer})
	a.front = append(a.front,
		part{"node services", serveGRPC(nodeServer, nodes)},
		part{"administrators' services", serveGRPC(adminServer, admins)},
	)
	return nil
}

func newGRPC(maxMessage int, more ...grpc.ServerOption) *grpc.Server {
	return grpc.NewServer(append([]grpc.ServerOption{
		grpc.Creds(peer.ServerCredentials()),
		grpc.MaxRecvMsgSize(maxMessage),
		grpc.ConnectionTimeout(10 * time.Second),
		grpc.KeepaliveEnforcementPolicy(keepalive.EnforcementPolicy{MinTime: 5 * time.Second,
			PermitWithoutStream: true}),
		grpc.KeepaliveParams(keepalive.ServerParameters{Time: 15 * time.Second, Timeout: 5 * time.Second}),
		grpc.ChainUnaryInterceptor(fault.UnaryServer, peer.GuardEntrance, control.PointToLeader),
		grpc.ChainStreamInterceptor(fault.StreamServer, peer.GuardEntranceStream, control.PointStreamToLeader),
	}, more...)...)
}

func serveGRPC(s *grpc.Server, l net.Listener) func(context.Context) error {
	return func(ctx context.Context) error {
		stop := context.AfterFunc(ctx, s.Stop)
		defer stop()
		if err := s.Serve(l); err != nil && ctx.Err() == nil {
			return err
		}
		return nil
	}
}
