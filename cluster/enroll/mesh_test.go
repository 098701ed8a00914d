package enroll_test

import (
	"context"
	"crypto/ed25519"
	"crypto/rand"
	"crypto/tls"
	"crypto/x509"
	"log/slog"
	"net"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"google.golang.org/protobuf/proto"

	"github.com/iapmesh/iapmesh/cluster/enroll"
	"github.com/iapmesh/iapmesh/cluster/peer"
	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/keyring"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
	"github.com/iapmesh/iapmesh/testkit/must"
)

// patience is the timeout for every wait. A passing test never reaches it.
const patience = 2 * time.Minute

// testMesh holds a mesh's root CA and a fake leader. Like the real leader, it verifies each join request
// and then issues a certificate.
type testMesh struct {
	t         testing.TB
	authority keyring.Authority
	caKey     ed25519.PrivateKey
	secret    keyring.ProvisioningSecret
	checks    *enroll.Checks       // if nil, the server does not support dry runs
	configure func(*enroll.Server) // adjusts each server; may be nil

	accepted atomic.Int64 // number of accepted connections
	attempts atomic.Int64
	mu       sync.Mutex
	last     *iapmeshv1.RelayJoinRequest // guarded by mu
	nodes    map[string]string           // join id → node id; guarded by mu
	answer   func(*iapmeshv1.JoinResponse, error) (*iapmeshv1.JoinResponse, error)
}

func newTestMesh(t testing.TB) *testMesh {
	t.Helper()
	mesh := &testMesh{t: t, nodes: map[string]string{}}
	var err error
	mesh.authority, mesh.caKey, err = keyring.NewAuthority(nil, time.Now(), "mesh.test")
	must.Do(t, err)
	mesh.secret, err = keyring.GenerateKey(keyring.Pin(mesh.authority.Certificate), nil)
	must.Do(t, err)
	return mesh
}

// Snapshot implements peer.Trust. Joins come from anonymous clients, so no view is needed.
func (*testMesh) Snapshot() *keyring.Snapshot { return nil }

func (mesh *testMesh) issue(key ed25519.PrivateKey, control bool) *x509.Certificate {
	mesh.t.Helper()
	der, err := keyring.NewCSR(key)
	must.Do(mesh.t, err)
	csr, err := keyring.ParseCSR(der)
	must.Do(mesh.t, err)
	cert, err := keyring.IssueNode(mesh.authority, mesh.caKey, csr, keyring.NodeTemplate{
		TrustDomain: "mesh.test", Region: "eu-west", NodeID: keyring.NodeID(csr.PublicKey.(ed25519.PublicKey)),
		Control: control, Now: time.Now(),
	})
	must.Do(mesh.t, err)
	return cert
}

// certificate returns a server certificate, with the root as the second certificate of its chain.
func (mesh *testMesh) certificate(control bool) *tls.Certificate {
	key := newKey(mesh.t)
	return &tls.Certificate{Certificate: [][]byte{mesh.issue(key, control).Raw, mesh.authority.Certificate.Raw},
		PrivateKey: key}
}

// admit handles a relayed join request as the leader would.
func (mesh *testMesh) admit(_ context.Context, a *iapmeshv1.RelayJoinRequest) (*iapmeshv1.JoinResponse, error) {
	mesh.attempts.Add(1)
	mesh.mu.Lock()
	defer mesh.mu.Unlock()
	mesh.last = a
	answer, err := mesh.decide(a)
	if mesh.answer != nil {
		return mesh.answer(answer, err)
	}
	return answer, err
}

func (mesh *testMesh) decide(a *iapmeshv1.RelayJoinRequest) (*iapmeshv1.JoinResponse, error) {
	var body iapmeshv1.JoinBody
	if err := proto.Unmarshal(a.Join.Body, &body); err != nil {
		return nil, err
	}

	ekm := [32]byte(a.ExportedKeyingMaterial)
	if body.KeyId != mesh.secret.ID() {
		return nil, fault.New(fault.Unauthenticated, "join: unauthenticated")
	}
	csr, err := keyring.ParseCSR(body.Csr)
	if err != nil {
		return nil, err
	}

	for signer, s := range map[keyring.JoinSigner]struct {
		key       ed25519.PublicKey
		signature []byte
	}{
		keyring.SignerProvisioning: {mesh.secret.PublicKey(), a.Join.ProvisioningSignature},
		keyring.SignerNode:         {csr.PublicKey.(ed25519.PublicKey), a.Join.NodeSignature},
		keyring.SignerSession:      {body.SessionPublicKey, a.Join.SessionSignature},
	} {
		if err := keyring.VerifyJoin(signer, s.key, ekm, a.Join.Body, s.signature); err != nil {
			return nil, err
		}
	}

	id := keyring.NodeID(csr.PublicKey.(ed25519.PublicKey))
	if have, ok := mesh.nodes[string(body.JoinId)]; ok && have != id {
		return nil, fault.New(fault.Conflict, "another's join id")
	}
	mesh.nodes[string(body.JoinId)] = id

	cert, err := keyring.IssueNode(mesh.authority, mesh.caKey, csr,
		keyring.NodeTemplate{TrustDomain: "mesh.test", Region: body.Region, NodeID: id, Now: time.Now()})
	if err != nil {
		return nil, err
	}
	return &iapmeshv1.JoinResponse{
		NodeId: id, Certificate: cert.Raw, Bundle: [][]byte{mesh.authority.Certificate.Raw}, MeshId: "m-1",
		TrustDomain: "mesh.test",
		Revision:    &iapmeshv1.Revision{Epoch: 1, Index: 7},
	}, nil
}

// countingListener counts the connections that it accepts.
type countingListener struct {
	net.Listener
	accepted *atomic.Int64
}

func (l countingListener) Accept() (net.Conn, error) {
	c, err := l.Listener.Accept()
	if err == nil {
		l.accepted.Add(1)
	}
	return c, err
}

// serve runs a node's mesh port with the join protocol, and returns its address. Pass a nil admit for a
// node that is not a control node.
func (mesh *testMesh) serve(cert *tls.Certificate, admit enroll.Admit, locate ...*iapmeshv1.ControlNode) string {
	mesh.t.Helper()
	l, err := net.Listen("tcp", "127.0.0.1:0")
	must.Do(mesh.t, err)
	id, err := peer.NewIdentity(cert)
	must.Do(mesh.t, err)
	port, err := peer.NewPort(peer.Config{Listener: countingListener{l, &mesh.accepted}, Identity: id, Trust: mesh,
		HandshakeTimeout: patience, AnonymousLifetime: time.Hour, MaxAnonymousPerSource: 64})
	must.Do(mesh.t, err)
	joins, err := port.Listen(peer.ProtoJoin, peer.Nobody)
	must.Do(mesh.t, err)

	server := enroll.NewServer(admit, func() []*iapmeshv1.ControlNode { return locate },
		slog.New(slog.DiscardHandler), nil)
	server.KeyOf = func(id string) ed25519.PublicKey {
		if id == mesh.secret.ID() {
			return mesh.secret.PublicKey()
		}
		return nil
	}

	if mesh.configure != nil {
		mesh.configure(server)
	}

	if mesh.checks != nil && admit != nil {
		mesh.checks.PublicKey = func(_ context.Context, id string) (ed25519.PublicKey, error) {
			return server.KeyOf(id), nil
		}
		server.ServeChecks(*mesh.checks)
	}

	mesh.run(port.Run) // stops last, because it closes the server's listener
	mesh.run(func(ctx context.Context) error { return server.Run(ctx, joins) })
	return l.Addr().String()
}

func (mesh *testMesh) run(f func(context.Context) error) {
	ctx, cancel := context.WithCancel(context.Background())
	done := make(chan error, 1)
	go func() { done <- f(ctx) }()
	mesh.t.Cleanup(func() {
		cancel()
		if err := <-done; err != nil {
			mesh.t.Errorf("Run returned an unexpected error: %v", err)
		}
	})
}

// request returns the join request of a new node.
func (mesh *testMesh) request(addresses ...string) enroll.Request {
	mesh.t.Helper()
	return mesh.requestOf(mesh.t, addresses...)
}

// requestOf is like request, but reports failures to t. Fuzz functions need it, because they must not call
// methods of the enclosing testing.F.
func (mesh *testMesh) requestOf(t testing.TB, addresses ...string) enroll.Request {
	t.Helper()
	r := enroll.Request{
		Addresses: addresses, Secret: mesh.secret, NodeKey: newKey(t), SessionKey: newKey(t),
		SealingKey: make([]byte, 32), Name: "web-1", Region: "eu-west",
		Roles: []iapmeshv1.Role{iapmeshv1.Role_ROLE_PROXY}, Logger: slog.New(slog.DiscardHandler),
		RetryEvery: 10 * time.Millisecond,
	}
	rand.Read(r.JoinID[:])
	return r
}

func newKey(t testing.TB) ed25519.PrivateKey {
	t.Helper()
	_, k, err := ed25519.GenerateKey(nil)
	must.Do(t, err)
	return k
}

func timeoutContext(t testing.TB) context.Context {
	t.Helper()
	ctx, cancel := context.WithTimeout(t.Context(), patience)
	t.Cleanup(cancel)
	return ctx
}
