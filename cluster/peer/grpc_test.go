package peer_test

import (
	"context"
	"crypto/ed25519"
	"crypto/x509"
	"net"
	"sync/atomic"
	"testing"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/credentials"
	"google.golang.org/grpc/health"
	healthv1 "google.golang.org/grpc/health/grpc_health_v1"
	grpcpeer "google.golang.org/grpc/peer"
	"google.golang.org/grpc/status"

	"github.com/iapmesh/iapmesh/cluster/peer"
	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/testkit/waittest"
)

// service is a gRPC server on some of a port's protocols. It records the identity of the last caller.
type service struct {
	*port
	caller atomic.Pointer[peer.Info]
}

func (m *mesh) service(id string, protos map[string]peer.Policy) *service {
	m.t.Helper()
	s := &service{port: m.port(m.node(id, keyring.RoleControl), nil, nil)}
	note := func(ctx context.Context) error {
		info, err := peer.FromContext(ctx)
		if err != nil {
			return fault.ToStatus(err)
		}
		s.caller.Store(&info)
		return nil
	}

	server := grpc.NewServer(grpc.Creds(peer.ServerCredentials()),
		grpc.UnaryInterceptor(func(ctx context.Context, req any, _ *grpc.UnaryServerInfo,
			next grpc.UnaryHandler) (any, error) {
			if err := note(ctx); err != nil {
				return nil, err
			}
			return next(ctx, req)
		}),
		grpc.StreamInterceptor(func(srv any, ss grpc.ServerStream, _ *grpc.StreamServerInfo,
			next grpc.StreamHandler) error {
			if err := note(ss.Context()); err != nil {
				return err
			}
			return next(srv, ss)
		}))
	healthv1.RegisterHealthServer(server, health.NewServer())

	for name, policy := range protos {
		l, err := s.Listen(name, policy)
		if err != nil {
			m.t.Fatal(err)
		}
		go func() { _ = server.Serve(l) }()
	}
	m.t.Cleanup(server.Stop)
	return s
}

func client(t *testing.T, addr string, options []grpc.DialOption) healthv1.HealthClient {
	t.Helper()
	conn, err := grpc.NewClient("passthrough:///"+addr, options...)
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { conn.Close() })
	return healthv1.NewHealthClient(conn)
}

func call(t *testing.T, c healthv1.HealthClient, options ...grpc.CallOption) error {
	t.Helper()
	ctx, cancel := context.WithTimeout(t.Context(), patience)
	defer cancel()
	_, err := c.Check(ctx, &healthv1.HealthCheckRequest{}, options...)
	return err
}

func TestRPCBetweenNodesIsDeniedForQuarantinedNode(t *testing.T) {
	t.Parallel()
	m := newMesh(t)
	s := m.service("c1", map[string]peer.Policy{peer.ProtoMesh: peer.AnyNode})
	d := m.dialer(m.node("n1", keyring.RoleProxy))
	c := client(t, s.addr, d.DialOptions(peer.ProtoMesh, "c1"))

	var answered grpcpeer.Peer
	if err := call(t, c, grpc.Peer(&answered)); err != nil {
		t.Fatal(err)
	}
	if got := s.caller.Load().Name(); got != "node/n1" {
		t.Errorf("caller seen by the server = %s, want node/n1", got)
	}
	server, err := answered.AuthInfo.(peer.AuthInfo).Conn.Peer()
	if err != nil || server.Name() != "node/c1" {
		t.Errorf("server seen by the client = %s, error %v; want node/c1", server.Name(), err)
	}

	stream, err := c.Watch(t.Context(), &healthv1.HealthCheckRequest{})
	if err != nil {
		t.Fatal(err)
	}
	if _, err := stream.Recv(); err != nil {
		t.Fatal(err)
	}

	// Once the node is quarantined, the updated view is enough to refuse the next call, and Recheck closes the
	// open stream.
	m.setState("n1", keyring.NodeQuarantined)
	if err := call(t, c); status.Code(err) != codes.PermissionDenied {
		t.Errorf("call by a quarantined node: got error %v, want PermissionDenied", err)
	}
	s.Recheck()
	if _, err := stream.Recv(); status.Code(err) != codes.Unavailable {
		t.Errorf("open stream of a quarantined node: got error %v, want Unavailable", err)
	}

	m.setState("n1", keyring.NodeActive)
	waittest.Eventually(t, "the released node can make calls again", func() bool { return call(t, c) == nil })
}

func TestAdminProtocolAcceptsAdminsButNotNodes(t *testing.T) {
	t.Parallel()
	m := newMesh(t)
	s := m.service("c1", map[string]peer.Policy{peer.ProtoAdmin: peer.Admin})
	cert := m.admin("a1", "ana", inOneHour())
	bundle := peer.Bundle{Roots: m.roots(), TrustDomain: trustDomain}

	d, err := peer.NewDialer(peer.DialConfig{Timeout: patience, Identity: identity(t, cert),
		Bundle: func() *peer.Bundle { return &bundle }})
	if err != nil {
		t.Fatal(err)
	}
	if err := call(t, client(t, s.addr, d.DialOptions(peer.ProtoAdmin, ""))); err != nil {
		t.Fatalf("call through peer.Dialer failed: %v", err)
	}
	if got := s.caller.Load().Name(); got != "admin/a1" {
		t.Errorf("caller seen by the server = %s, want admin/a1", got)
	}

	plain := credentials.NewTLS(bundle.ClientTLS(cert)) // connects as grpcurl does
	if err := call(t, client(t, s.addr, []grpc.DialOption{grpc.WithTransportCredentials(plain)})); err != nil {
		t.Fatalf("call by a plain gRPC client failed: %v", err)
	}

	node := client(t, s.addr, m.dialer(m.node("n1", keyring.RoleProxy)).DialOptions(peer.ProtoAdmin, "c1"))
	if err := call(t, node); status.Code(err) != codes.Unavailable {
		t.Errorf("call by a node on the admin protocol: got error %v, want Unavailable", err)
	}
}

func TestServerSeesJoiningNodeAsAnonymousCaller(t *testing.T) {
	t.Parallel()
	m := newMesh(t)
	s := m.service("c1", map[string]peer.Policy{peer.ProtoJoin: peer.Nobody})
	conn, err := peer.Pinned{Pin: m.pin()}.Dial(t.Context(), s.addr)
	if err != nil {
		t.Fatal(err)
	}

	c := client(t, s.addr, conn.DialOptions())
	if err := call(t, c); err != nil {
		t.Fatal(err)
	}
	if got := s.caller.Load(); got.Name() != "anonymous" || got.RemoteAddr == nil {
		t.Errorf("caller seen by the server = %+v, want anonymous with a remote address", got)
	}

	conn.Close()
	if err := call(t, c); status.Code(err) != codes.Unavailable {
		t.Errorf("call after the connection was closed: got error %v, want Unavailable", err)
	}
}

func TestJoinerTrustsOnlyPinnedRoot(t *testing.T) {
	t.Parallel()
	m, other := newMesh(t), newMesh(t)
	key := m.node("c1", keyring.RoleControl).PrivateKey.(ed25519.PrivateKey)
	join := map[string]peer.Policy{peer.ProtoJoin: peer.Nobody}
	forged := other.issue(newKey(), "/control/r1/c1", inOneHour())
	forged.Certificate = append(forged.Certificate, m.ca.Raw) // the chain includes the pinned root, which did not sign the leaf
	bare := m.issue(key, "/control/r1/c1", inOneHour())
	bare.Certificate = bare.Certificate[:1]
	long := m.issue(key, "/control/r1/c1", inOneHour())
	for range 8 {
		long.Certificate = append(long.Certificate, m.ca.Raw)
	}

	for name, tc := range map[string]struct {
		server *port
		want   fault.Kind
	}{
		"plain node":    {m.port(m.issue(key, "/node/r1/c1", inOneHour()), nil, join), fault.Unauthenticated},
		"administrator": {m.port(m.issue(key, "/admin/c1", inOneHour()), nil, join), fault.Unauthenticated},
		"expired": {m.port(m.issue(key, "/control/r1/c1", time.Now().Add(-72*time.Hour)),
			nil, join), fault.Unauthenticated},
		"another mesh": {m.port(other.issue(newKey(), "/control/r1/c1", inOneHour()), nil, join),
			fault.Unauthenticated},
		"root that signed nothing": {m.port(forged, nil, join), fault.Unauthenticated},
		"root not sent":            {m.port(bare, nil, join), fault.Unauthenticated},
		"no SPIFFE ID":             {m.port(m.issue(key, "", inOneHour()), nil, join), fault.Unauthenticated},
		"too long a chain":         {m.port(long, nil, join), fault.Unauthenticated},
		"no join there":            {m.port(m.issue(key, "/control/r1/c1", inOneHour()), nil, nil), fault.Unavailable},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			c, err := peer.Pinned{Pin: m.pin()}.Dial(t.Context(), tc.server.addr)
			if err == nil {
				c.Close()
			}
			if !fault.Is(err, tc.want) {
				t.Fatalf("Dial: got error %v, want %v", err, tc.want)
			}
		})
	}
}

func TestDialerWithoutMeshStateVerifiesServerAgainstCABundle(t *testing.T) {
	t.Parallel()
	m := newMesh(t)
	mesh := map[string]peer.Policy{peer.ProtoMesh: peer.AnyNode}
	control := m.node("c1", keyring.RoleControl)
	key := control.PrivateKey.(ed25519.PrivateKey)
	plain := m.node("n2", keyring.RoleProxy)
	client := m.node("n1", keyring.RoleProxy)

	for name, tc := range map[string]struct {
		server *port
		bundle peer.Bundle
		node   string
		want   fault.Kind
		ok     bool
	}{
		"control node": {m.port(control, nil, mesh),
			peer.Bundle{Roots: m.roots(), TrustDomain: trustDomain}, "", 0, true},
		"the one meant": {m.port(control, nil, mesh),
			peer.Bundle{Roots: m.roots(), TrustDomain: trustDomain}, "c1", 0, true},
		"a node that is named": {m.port(plain, nil, mesh),
			peer.Bundle{Roots: m.roots(), TrustDomain: trustDomain, Node: "n2"}, "n2", 0, true},
		"plain node": {m.port(plain, nil, mesh), peer.Bundle{Roots: m.roots(), TrustDomain: trustDomain},
			"", fault.Denied, false},
		"revoked": {m.port(control, nil, mesh), peer.Bundle{Roots: m.roots(), TrustDomain: trustDomain,
			Revoked: []string{"c1"}}, "", fault.Denied, false},
		"not the one meant": {m.port(control, nil, mesh), peer.Bundle{Roots: m.roots(), TrustDomain: trustDomain},
			"c2", fault.Unauthenticated, false},
		"trust domain": {m.port(control, nil, mesh), peer.Bundle{Roots: m.roots(), TrustDomain: "other.test"},
			"", fault.Unauthenticated, false},
		"other roots": {m.port(control, nil, mesh),
			peer.Bundle{Roots: x509.NewCertPool(), TrustDomain: trustDomain}, "", fault.Unauthenticated, false},
		"no roots": {m.port(control, nil, mesh), peer.Bundle{TrustDomain: trustDomain}, "", fault.Unauthenticated,
			false},
		"expired": {m.port(m.issue(key, "/control/r1/c1", time.Now().Add(-72*time.Hour)), nil, mesh),
			peer.Bundle{Roots: m.roots(), TrustDomain: trustDomain}, "", fault.Unauthenticated, false},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			d, err := peer.NewDialer(peer.DialConfig{
				Timeout: patience, Identity: identity(t, client), Bundle: func() *peer.Bundle { return &tc.bundle },
			})
			if err != nil {
				t.Fatal(err)
			}

			err = dialAndEcho(t, d, peer.ProtoMesh, tc.node, tc.server.addr)
			if tc.ok && err != nil || !tc.ok && !fault.Is(err, tc.want) {
				t.Fatalf("dial: got error %v, want success = %v or else kind %v", err, tc.ok, tc.want)
			}
		})
	}
}

func TestRaftStreamDialsAndAuthenticatesPeers(t *testing.T) {
	t.Parallel()
	m := newMesh(t)
	raft := func(id string) (*peer.Stream, string) {
		cert := m.node(id, keyring.RoleControl)
		p := m.port(cert, nil, nil)
		l, err := p.Listen(peer.ProtoRaft, peer.ControlNode)
		if err != nil {
			t.Fatal(err)
		}
		return peer.NewStream(l, m.dialer(cert), peer.ProtoRaft, ""), p.addr
	}

	var _ interface { // the interface that raftstore requires
		net.Listener
		Dial(id, addr string, timeout time.Duration) (net.Conn, error)
	} = (*peer.Stream)(nil)

	a, addr := raft("c1")
	b, other := raft("c2")
	if a.Addr().String() != addr {
		t.Errorf("Addr() = %s, want %s", a.Addr(), addr)
	}

	out, err := a.Dial("c2", other, patience)
	if err != nil {
		t.Fatal(err)
	}
	defer out.Close()
	in, err := b.Accept()
	if err != nil {
		t.Fatal(err)
	}

	own, err := peer.Of(in)
	if err != nil {
		t.Fatal(err)
	}
	if info, err := own.Peer(); err != nil || info.Name() != "node/c1" {
		t.Errorf("accepted peer = %s, error %v; want node/c1", info.Name(), err)
	}

	if _, err := a.Dial("c1", other, patience); !fault.Is(err, fault.Unauthenticated) {
		t.Errorf("Dial of c1 at the address of c2: got error %v, want Unauthenticated", err)
	}
	if _, err := a.Dial("c2", other, 0); !fault.Is(err, fault.Invalid) {
		t.Errorf("Dial with a zero timeout: got error %v, want Invalid", err)
	}
	if _, err := a.Dial("c3", "127.0.0.1:1", patience); !fault.Is(err, fault.Unavailable) {
		t.Errorf("Dial of an address without a listener: got error %v, want Unavailable", err)
	}
}
