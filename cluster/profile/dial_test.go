package profile_test

import (
	"context"
	"crypto/ed25519"
	"crypto/rand"
	"crypto/tls"
	"crypto/x509"
	"encoding/pem"
	"net"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"github.com/google/go-cmp/cmp"
	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/reflection"
	reflectionpb "google.golang.org/grpc/reflection/grpc_reflection_v1"

	"github.com/iapmesh/iapmesh/cluster/peer"
	"github.com/iapmesh/iapmesh/cluster/profile"
	"github.com/iapmesh/iapmesh/internal/diag"
	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/keyring"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

const trustDomain = "mesh.test"

// mesh is a CA that issues profiles and starts fake control nodes with scripted responses.
type mesh struct {
	t         *testing.T
	authority keyring.Authority
	key       ed25519.PrivateKey

	protocols []string                 // what the next nodes offer in addition to h2
	symbols   reflection.ServerOptions // configures their reflection service
}

func newMesh(t *testing.T) *mesh {
	t.Helper()
	authority, key, err := keyring.NewAuthority(nil, time.Now(), trustDomain)
	if err != nil {
		t.Fatal(err)
	}
	return &mesh{t: t, authority: authority, key: key}
}

func (m *mesh) request() (*x509.CertificateRequest, ed25519.PrivateKey) {
	m.t.Helper()
	_, key, err := ed25519.GenerateKey(rand.Reader)
	if err != nil {
		m.t.Fatal(err)
	}

	der, err := keyring.NewCSR(key)
	if err != nil {
		m.t.Fatal(err)
	}
	csr, err := keyring.ParseCSR(der)
	if err != nil {
		m.t.Fatal(err)
	}
	return csr, key
}

// profile returns an administrator's profile that was issued at the given time and lists the given control
// nodes.
func (m *mesh) profile(at time.Time, nodes ...string) *profile.Profile {
	m.t.Helper()
	csr, key := m.request()
	cert, err := keyring.IssueAdmin(m.authority, m.key, csr,
		keyring.AdminTemplate{TrustDomain: trustDomain, Name: "ana", Now: at})
	if err != nil {
		m.t.Fatal(err)
	}

	der, err := x509.MarshalPKCS8PrivateKey(key)
	if err != nil {
		m.t.Fatal(err)
	}
	return &profile.Profile{
		TrustDomain: trustDomain, Name: "ana", ControlNodes: nodes,
		Roots:       profile.CertificatePEM(m.authority.Certificate.Raw),
		Certificate: profile.CertificatePEM(cert.Raw),
		Key:         string(pem.EncodeToMemory(&pem.Block{Type: "PRIVATE KEY", Bytes: der})),
	}
}

// node is a fake control node.
type node struct {
	iapmeshv1.UnimplementedClusterServiceServer
	id      string
	address string
	revoked string   // trailer that lists the revoked control nodes
	named   []string // control node addresses that it announces in a trailer
	asked   atomic.Int32
	anyNode atomic.Pointer[iapmeshv1.Status] // if set, the response to requests with any_node
	answer  func(asked int32) (leader string, err error)
}

// serve starts a fake control node. For GetStatus, and for each of the two messages of WatchStatus, it
// calls answer to get the leader's address to announce and the error to return.
func (m *mesh) serve(answer func(asked int32) (leader string, err error)) *node {
	m.t.Helper()
	return m.serveAs(true, answer)
}

// serveAs is like serve, but the node has a control node's certificate only if control is true.
func (m *mesh) serveAs(control bool, answer func(asked int32) (leader string, err error)) *node {
	m.t.Helper()
	csr, key := m.request()
	id := keyring.NodeID(key.Public().(ed25519.PublicKey))
	cert, err := keyring.IssueNode(m.authority, m.key, csr, keyring.NodeTemplate{
		TrustDomain: trustDomain, Region: "eu-west", NodeID: id, Control: control, Now: time.Now(),
	})
	if err != nil {
		m.t.Fatal(err)
	}

	l, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		m.t.Fatal(err)
	}

	n := &node{id: id, address: l.Addr().String(), answer: answer}
	s := grpc.NewServer(grpc.Creds(credentials.NewTLS(&tls.Config{
		MinVersion: tls.VersionTLS13, ClientAuth: tls.RequireAnyClientCert, NextProtos: m.protocols,
		Certificates: []tls.Certificate{{Certificate: [][]byte{cert.Raw}, PrivateKey: key, Leaf: cert}},
	})))
	iapmeshv1.RegisterClusterServiceServer(s, n)
	reflectionpb.RegisterServerReflectionServer(s, reflection.NewServerV1(m.symbols))

	done := make(chan error, 1)
	go func() { done <- s.Serve(l) }()
	m.t.Cleanup(func() {
		s.Stop()
		if err := <-done; err != nil {
			m.t.Errorf("serve: %v", err)
		}
	})
	return n
}

func (n *node) reply(setTrailer func(metadata.MD)) error {
	leader, err := n.answer(n.asked.Add(1))
	if leader != "" {
		setTrailer(metadata.Pairs(peer.LeaderTrailer, "n-whoever "+leader))
	}
	if n.revoked != "" {
		setTrailer(metadata.Pairs(peer.RevokedTrailer, n.revoked))
	}
	if n.named != nil {
		setTrailer(metadata.MD{peer.ControlNodesTrailer: n.named})
	}
	return fault.ToStatus(err)
}

func (n *node) GetStatus(
	ctx context.Context, req *iapmeshv1.GetStatusRequest,
) (*iapmeshv1.GetStatusResponse, error) {
	if status := n.anyNode.Load(); status != nil && req.AnyNode {
		return &iapmeshv1.GetStatusResponse{Status: status}, nil
	}

	// SetTrailer cannot fail inside a handler.
	if err := n.reply(func(md metadata.MD) { _ = grpc.SetTrailer(ctx, md) }); err != nil {
		return nil, err
	}
	return &iapmeshv1.GetStatusResponse{Status: &iapmeshv1.Status{AnsweredBy: n.address}}, nil
}

func (n *node) WatchStatus(
	_ *iapmeshv1.WatchStatusRequest, s grpc.ServerStreamingServer[iapmeshv1.WatchStatusResponse],
) error {
	for range 2 {
		if err := n.reply(s.SetTrailer); err != nil {
			return err
		}
		if err := s.Send(
			&iapmeshv1.WatchStatusResponse{Status: &iapmeshv1.Status{AnsweredBy: n.address}}); err != nil {
			return err
		}
	}
	return nil
}

func leads(int32) (string, error) { return "", nil }

func follows(leader func() string) func(int32) (string, error) {
	return func(int32) (string, error) {
		return leader(),
			fault.New(fault.Unavailable, "this node does not lead")
	}
}

// closedAddress is an address where nothing listens, and whose port is never assigned at random.
const closedAddress = "127.0.0.1:1"

// dial returns a client with a long timeout, so that it retries a handshake that takes more than 3 s on a
// busy machine.
func dial(t *testing.T, p *profile.Profile) *profile.Client {
	t.Helper()
	c, err := p.Dial()
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { c.Close() })
	c.Patience = time.Minute
	return c
}

// connected is like dial, but also connects to the given nodes in advance, for tests in which the client
// must not retry.
func connected(t *testing.T, p *profile.Profile, nodes ...*node) *profile.Client {
	t.Helper()
	c := dial(t, p)
	for _, n := range nodes {
		err := c.CallNode(t.Context(), "", n.address,
			func(ctx context.Context, conn grpc.ClientConnInterface, opts ...grpc.CallOption) error {
				_, err := iapmeshv1.NewClusterServiceClient(conn).GetStatus(ctx, &iapmeshv1.GetStatusRequest{},
					append(opts, grpc.WaitForReady(true))...)
				return err
			})
		if n.asked.Load() == 0 {
			t.Fatalf("cannot reach the node at %s: %v", n.address, err)
		}
	}
	return c
}

func status(ctx context.Context, c *profile.Client) (by string, err error) {
	err = c.Call(ctx, func(ctx context.Context, conn grpc.ClientConnInterface, opts ...grpc.CallOption) error {
		resp, err := iapmeshv1.NewClusterServiceClient(conn).GetStatus(ctx, &iapmeshv1.GetStatusRequest{}, opts...)
		by = resp.GetStatus().GetAnsweredBy()
		return err
	})
	return by, err
}

func TestCallFollowsRedirectToLeaderMissingFromProfile(t *testing.T) {
	t.Parallel()
	m := newMesh(t)
	leader := m.serve(leads)
	follower := m.serve(follows(func() string { return leader.address }))
	c := connected(t, m.profile(time.Now(), closedAddress, follower.address), leader, follower)

	before := follower.asked.Load()
	for range 3 {
		by, err := status(t.Context(), c)
		if err != nil || by != leader.address {
			t.Fatalf("answered by %q, %v; want the leader %s", by, err, leader.address)
		}
	}

	if n := follower.asked.Load() - before; n != 1 {
		t.Errorf("calls to the follower = %d, want 1, because the client must remember the leader", n)
	}
}

func TestCallWaitsForAnElection(t *testing.T) {
	t.Parallel()
	m := newMesh(t)
	n := m.serve(func(asked int32) (string, error) {
		if asked < 3 {
			return "", fault.New(fault.Unavailable, "an election is under way")
		}
		return "", nil
	})

	c := dial(t, m.profile(time.Now(), n.address))
	var waitReason atomic.Value
	c.Waiting = func(err error) { waitReason.Store(err.Error()) }

	if by, err := status(t.Context(), c); err != nil || by != n.address {
		t.Fatalf("answered by %q (error: %v), want the node after its election", by, err)
	}
	if text, _ := waitReason.Load().(string); !strings.Contains(text, "an election is under way") {
		t.Errorf("reason passed to Waiting = %q, want \"an election is under way\"", text)
	}
}

func TestCallReportsWhyThereIsNoLeader(t *testing.T) {
	t.Parallel()
	m := newMesh(t)
	n := m.serve(func(int32) (string, error) { return "", fault.New(fault.Unavailable, "no control node leads") })
	broken := newMesh(t).serve(nil) // the handshake with it fails
	c := dial(t, m.profile(time.Now(), n.address, broken.address))
	c.Patience = time.Nanosecond

	if _, err := status(t.Context(), c); err == nil || !strings.Contains(err.Error(), "no control node leads") {
		t.Errorf("got error %v, want \"no control node leads\" from the reachable node", err)
	}
}

func TestCallGivesUpWhenNodesRedirectToEachOther(t *testing.T) {
	t.Parallel()
	m := newMesh(t)
	var a, b *node
	a = m.serve(follows(func() string { return b.address }))
	b = m.serve(follows(func() string { return a.address }))
	c := connected(t, m.profile(time.Now(), a.address), a, b)
	c.Patience = time.Millisecond

	if _, err := status(t.Context(), c); !fault.Is(err, fault.Unavailable) ||
		!strings.Contains(err.Error(), "does not lead") {
		t.Errorf("call with a redirect loop: got error %v, want Unavailable with \"does not lead\"", err)
	}
}

func TestDeniedCallIsNotRetried(t *testing.T) {
	t.Parallel()
	m := newMesh(t)
	n := m.serve(func(int32) (string, error) { return "", fault.New(fault.Denied, "not you") })
	c := dial(t, m.profile(time.Now(), n.address))

	if _, err := status(t.Context(), c); !fault.Is(err, fault.Denied) || err.Error() != "not you" {
		t.Errorf("denied call: got error %v, want Denied with the server's message \"not you\"", err)
	}
	if asked := n.asked.Load(); asked != 1 {
		t.Errorf("calls to the node = %d, want 1", asked)
	}
}

func TestNodeOfAnotherMeshIsNotTrusted(t *testing.T) {
	t.Parallel()
	m, other := newMesh(t), newMesh(t)
	n := other.serve(leads)
	c := dial(t, m.profile(time.Now(), n.address)) // this error is permanent, so the client does not wait

	if _, err := status(t.Context(), c); !fault.Is(err, fault.Unauthenticated) ||
		fault.CodeOf(err) != diag.ErrorServerNotTrusted {
		t.Errorf("call to another mesh's node: got error %v, want Unauthenticated with ErrorServerNotTrusted", err)
	}
	if n.asked.Load() != 0 {
		t.Error("the untrusted node received a call, want none")
	}
}

// A proxy's certificate is also signed by the mesh's CA. An attacker who holds one and intercepts an
// administrator's connection must receive no call.
func TestClientTrustsOnlyControlNodesAndExpectedNodeIDs(t *testing.T) {
	t.Parallel()
	m := newMesh(t)
	proxy, aggregator := m.serveAs(false, leads), m.serveAs(false, leads)
	redirecting := m.serve(follows(func() string { return proxy.address }))

	c := dial(t, m.profile(time.Now(), proxy.address))
	if _, err := status(t.Context(), c); !fault.Is(err, fault.Unauthenticated) ||
		!strings.Contains(err.Error(), "is not a control node") {
		t.Errorf("call to a proxy listed as a control node: got error %v, want Unauthenticated with \"is not a control node\"",
			err)
	}

	c = connected(t, m.profile(time.Now(), redirecting.address), redirecting)
	c.Patience = time.Millisecond
	if _, err := status(t.Context(), c); err == nil {
		t.Error("the call succeeded at a proxy that a control node named as the leader, want an error")
	}

	ask := func(node, address string) error {
		return c.CallNode(t.Context(), node, address,
			func(ctx context.Context, conn grpc.ClientConnInterface, opts ...grpc.CallOption) error {
				_, err := iapmeshv1.NewClusterServiceClient(conn).GetStatus(ctx, &iapmeshv1.GetStatusRequest{},
					append(opts, grpc.WaitForReady(true))...)
				return err
			})
	}
	if err := ask(aggregator.id, aggregator.address); err != nil {
		t.Errorf("CallNode to an aggregator by its ID: got error %v, want success", err)
	}

	for _, id := range []string{"", aggregator.id} {
		if err := c.CallNode(t.Context(), id, proxy.address, getStatus); !fault.Is(err, fault.Unavailable) ||
			fault.CodeOf(err) != diag.ErrorServerNotTrusted {
			t.Errorf("CallNode for node %q at a proxy's address: got error %v, want Unavailable with ErrorServerNotTrusted",
				id, err)
		}
	}
	if n := proxy.asked.Load(); n != 0 {
		t.Errorf("calls that reached the proxy = %d, want 0", n)
	}
}

// The certificate of a revoked control node stays valid for up to a day. The client must use the latest
// revocation list from the mesh, in later commands too.
func TestRevokedControlNodeIsNotTrusted(t *testing.T) {
	t.Parallel()
	m := newMesh(t)
	good, stolen := m.serve(leads), m.serve(leads)
	good.revoked = "3.20 " + stolen.id
	p := m.profile(time.Now(), good.address)
	c := connected(t, p, good)

	if err := c.CallNode(t.Context(), "", stolen.address, getStatus); !fault.Is(err, fault.Unavailable) ||
		!strings.Contains(err.Error(), "no longer trusts") {
		t.Errorf("call to the revoked node in the same command: got error %v, want Unavailable with \"no longer trusts\"",
			err)
	}

	var kept []*profile.Revoked
	next := dial(t, p)
	next.Revoked = func(r *profile.Revoked) { kept = append(kept, r) }
	for range 2 {
		if _, err := status(t.Context(), next); err != nil {
			t.Fatal(err)
		}
	}
	if want := []*profile.Revoked{{Revision: "3.20", Nodes: []string{stolen.id}}}; !cmp.Equal(kept, want) {
		t.Fatalf("revocation lists passed to Revoked = %v, want %v once", kept, want)
	}

	p.Revoked, p.ControlNodes = kept[0], []string{stolen.address}
	if _, err := status(t.Context(), dial(t, p)); !fault.Is(err, fault.Unauthenticated) {
		t.Errorf("call to the revoked node in the next command: got error %v, want Unauthenticated", err)
	}

	behind := m.serve(leads) // this node has not received the revocation yet
	behind.revoked = "3.19"
	p.ControlNodes = []string{behind.address}
	later := connected(t, p, behind)
	later.Revoked = func(r *profile.Revoked) {
		t.Errorf("Revoked was called with the older list %v, want that list ignored",
			r)
	}
	if _, err := status(t.Context(), later); err != nil {
		t.Fatal(err)
	}

	if n := stolen.asked.Load(); n != 0 {
		t.Errorf("calls that reached the revoked node = %d, want 0", n)
	}
}

// A control node that is also a proxy keeps serving users if it is removed while it is cut off.
func TestCallAnyNodeReachesRemovedControlNodeButCallNodeDoesNot(t *testing.T) {
	t.Parallel()
	m := newMesh(t)
	good, removed := m.serve(leads), m.serve(leads)
	good.revoked, removed.revoked = "3.20 "+removed.id, "3.21"
	c := connected(t, m.profile(time.Now(), good.address), good)

	if err := c.CallAnyNode(t.Context(), removed.address, getStatus); err != nil {
		t.Errorf("CallAnyNode: got error %v, want it to reach the removed node", err)
	}
	if err := c.CallNode(t.Context(), "", removed.address, getStatus); err == nil {
		t.Error("CallNode succeeded, want the removed node to stay untrusted")
	}
}

func TestCallOnOpenConnectionToRevokedNodeFails(t *testing.T) {
	t.Parallel()
	m := newMesh(t)
	good, stolen := m.serve(leads), m.serve(leads)
	good.revoked = "3.20 " + stolen.id
	c := connected(t, m.profile(time.Now(), stolen.address), stolen, good)

	if err := c.CallNode(t.Context(), "", stolen.address, getStatus); err == nil {
		t.Error("CallNode on an open connection to the revoked node succeeded, want an error")
	}
}

func getStatus(ctx context.Context, conn grpc.ClientConnInterface, opts ...grpc.CallOption) error {
	_, err := iapmeshv1.NewClusterServiceClient(conn).GetStatus(ctx, &iapmeshv1.GetStatusRequest{}, opts...)
	return err
}

func TestCanceledCallReportsLastFailure(t *testing.T) {
	t.Parallel()
	m := newMesh(t)
	c := dial(t, m.profile(time.Now(), closedAddress))
	ctx, cancel := context.WithCancel(t.Context())
	defer cancel()
	c.Patience = time.Hour
	c.Waiting = func(error) { cancel() } // cancel after the first failure has been reported

	if _, err := status(ctx, c); !fault.Is(err, fault.Unavailable) || !strings.Contains(err.Error(), closedAddress) ||
		!strings.Contains(err.Error(), "refused") {
		t.Errorf("canceled call: got error %v, want Unavailable that names the address and the refused connection", err)
	}
}

func TestStreamContinuesWithNextLeader(t *testing.T) {
	t.Parallel()
	m := newMesh(t)
	next := m.serve(leads)
	first := m.serve(func(asked int32) (string, error) {
		if asked == 1 {
			return "", nil
		}
		return next.address, fault.New(fault.Unavailable, "the leader was lost")
	})

	c := dial(t, m.profile(time.Now(), first.address))
	var by []string

	err := c.Call(t.Context(), func(ctx context.Context, conn grpc.ClientConnInterface,
		opts ...grpc.CallOption) error {
		s, err := iapmeshv1.NewClusterServiceClient(conn).WatchStatus(ctx, &iapmeshv1.WatchStatusRequest{}, opts...)
		for err == nil {
			var r *iapmeshv1.WatchStatusResponse
			if r, err = s.Recv(); err == nil {
				by = append(by, r.Status.AnsweredBy)
			}
			if len(by) == 3 {
				return nil
			}
		}
		return err
	})

	if err != nil || strings.Join(by, " ") != strings.Join([]string{first.address, next.address, next.address},
		" ") {
		t.Errorf("stream messages came from %v (error: %v), want one from the first leader and two from the next", by, err)
	}
}

func TestDialRejectsInvalidProfiles(t *testing.T) {
	t.Parallel()
	m := newMesh(t)
	long := time.Now().Add(-keyring.AdminLife - 24*time.Hour)

	for name, tc := range map[string]struct {
		profile *profile.Profile
		kind    fault.Kind
		text    string
	}{
		"expired": {m.profile(long, "127.0.0.1:1"), fault.Unauthenticated, "expired at"},
		"nowhere": {m.profile(time.Now()), fault.Invalid, "control_nodes"},
		"rootless": {func() *profile.Profile {
			p := m.profile(time.Now(),
				"127.0.0.1:1")
			p.Roots = ""
			return p
		}(), fault.Invalid, "roots"},
		"keyless": {func() *profile.Profile { p := m.profile(time.Now(), "127.0.0.1:1"); p.Key = ""; return p }(),
			fault.Invalid, "certificate and key"},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			if _, err := tc.profile.Dial(); !fault.Is(err, tc.kind) || !strings.Contains(err.Error(), tc.text) {
				t.Errorf("Dial: got error %v, want %v containing %q", err, tc.kind, tc.text)
			}
		})
	}
}
