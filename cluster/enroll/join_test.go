package enroll_test

import (
	"context"
	"crypto/ed25519"
	"crypto/tls"
	"crypto/x509"
	"errors"
	"fmt"
	"io"
	"log/slog"
	"net"
	"strings"
	"sync"
	"testing"
	"time"

	"google.golang.org/grpc"
	grpcpeer "google.golang.org/grpc/peer"
	"google.golang.org/protobuf/proto"

	"github.com/iapmesh/iapmesh/cluster/enroll"
	"github.com/iapmesh/iapmesh/cluster/peer"
	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/keyring"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
	"github.com/iapmesh/iapmesh/testkit/loopback"
	"github.com/iapmesh/iapmesh/testkit/must"
)

func TestJoinReturnsCertificateChainAndMeshIdentity(t *testing.T) {
	t.Parallel()
	mesh := newTestMesh(t)
	r := mesh.request(mesh.serve(mesh.certificate(true), mesh.admit))

	e, err := enroll.Join(timeoutContext(t), r)
	must.Do(t, err)
	if e.NodeID != keyring.NodeID(r.NodeKey.Public().(ed25519.PublicKey)) || e.MeshID != "m-1" ||
		e.Revision.Index != 7 || len(e.Bundle) != 1 ||
		len(e.Certificate.Certificate) != 2 || e.Certificate.Leaf == nil {
		t.Errorf("enrollment = %+v, want the node's ID, mesh m-1, revision index 7, one root and a parsed chain of two certificates",
			e)
	}
	if mesh.last.SourceAddress != "127.0.0.1" || len(mesh.last.ExportedKeyingMaterial) != 32 {
		t.Errorf("relayed request = %+v, want source 127.0.0.1 and 32 bytes of keying material", mesh.last)
	}
}

// A joining node signs with its provisioning secret only for a control node whose certificate chains to the
// pinned root.
func TestJoinerTrustsOnlyPinnedControlNodes(t *testing.T) {
	t.Parallel()
	mesh, other := newTestMesh(t), newTestMesh(t)
	admin := mesh.certificate(true)
	admin.Certificate = admin.Certificate[:1]

	for name, tc := range map[string]struct {
		cert     *tls.Certificate
		wantText string
	}{
		"another mesh":                 {other.certificate(true), "the provisioning key pins"},
		"a server without the root":    {admin, "sent 1 certificates"},
		"the root of the pin, no more": {&tls.Certificate{Certificate: [][]byte{other.certificate(true).Certificate[0], mesh.authority.Certificate.Raw}, PrivateKey: nil}, ""},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			cert := tc.cert
			if cert.PrivateKey == nil { // a leaf from another mesh, presented with the pinned root
				key := newKey(t)
				cert = &tls.Certificate{Certificate: [][]byte{other.issue(key, true).Raw, mesh.authority.Certificate.Raw},
					PrivateKey: key}
			}

			addr := mesh.serve(cert, func(context.Context, *iapmeshv1.RelayJoinRequest) (*iapmeshv1.JoinResponse, error) {
				t.Error("an untrusted server received the join request, want none sent")
				return nil, errors.New("no")
			})
			if _, err := enroll.Join(timeoutContext(t), mesh.request(addr)); !fault.Is(err, fault.Unauthenticated) ||
				!strings.Contains(err.Error(), tc.wantText) {
				t.Errorf("Join: got error %v, want Unauthenticated with %q", err, tc.wantText)
			}
		})
	}
}

// A node of the same mesh that is not a control node never receives a join request. It may only point to
// the control nodes.
func TestNonControlNodeRedirectsJoinerWithoutSeeingRequest(t *testing.T) {
	t.Parallel()
	mesh := newTestMesh(t)
	asked := func(context.Context, *iapmeshv1.RelayJoinRequest) (*iapmeshv1.JoinResponse, error) {
		t.Error("a node that is not a trusted control node received a signed join request, want none sent")
		return nil, errors.New("no")
	}

	control := mesh.serve(mesh.certificate(true), mesh.admit)
	plain := mesh.serve(mesh.certificate(false), asked, &iapmeshv1.ControlNode{Address: control})
	if _, err := enroll.Join(timeoutContext(t), mesh.request(plain)); err != nil {
		t.Errorf("Join redirected by an ordinary node failed: %v", err)
	}

	// The target of a redirect must authenticate like any other control node.
	other := newTestMesh(t)
	liar := mesh.serve(mesh.certificate(false), asked,
		&iapmeshv1.ControlNode{Address: other.serve(other.certificate(true), asked)})
	if _, err := enroll.Join(timeoutContext(t), mesh.request(liar)); !fault.Is(err, fault.Unauthenticated) {
		t.Errorf("Join redirected to another mesh: got error %v, want Unauthenticated", err)
	}
}

// A man in the middle cannot reuse a joining node's signatures, even with a certificate from the mesh's own
// CA.
func TestSignaturesAreBoundToConnection(t *testing.T) {
	t.Parallel()
	mesh := newTestMesh(t)
	addr := mesh.serve(mesh.certificate(true), mesh.admit)

	var stolen *iapmeshv1.JoinRequest
	thief := mesh.serve(mesh.certificate(true),
		func(_ context.Context, a *iapmeshv1.RelayJoinRequest) (*iapmeshv1.JoinResponse, error) {
			stolen = a.Join
			return nil, fault.New(fault.Denied, "thank you")
		})
	if _, err := enroll.Join(timeoutContext(t), mesh.request(thief)); !fault.Is(err, fault.Denied) {
		t.Fatalf("Join at the attacker: got error %v, want its Denied response", err)
	}

	if err := mesh.call(t, addr, stolen); !fault.Is(err, fault.Unauthenticated) {
		t.Errorf("replay of a request signed for another connection: got error %v, want Unauthenticated", err)
	}
	if mesh.attempts.Load() != 1 || len(mesh.nodes) != 0 {
		t.Errorf("attempts at the leader = %d, admitted nodes = %v; want 1 and none", mesh.attempts.Load(), mesh.nodes)
	}
}

// call sends the join request unchanged on a new connection.
func (mesh *testMesh) call(t *testing.T, addr string, req *iapmeshv1.JoinRequest) error {
	t.Helper()
	conn, err := (peer.Pinned{Pin: mesh.secret.Pin()}).Dial(timeoutContext(t), addr)
	must.Do(t, err)
	defer conn.Close()
	return mesh.callOver(t, conn, req)
}

func (mesh *testMesh) callOver(t *testing.T, conn *peer.Conn, req *iapmeshv1.JoinRequest) error {
	t.Helper()
	client, err := grpc.NewClient("passthrough:///x", conn.DialOptions()...)
	must.Do(t, err)
	defer client.Close()
	_, err = iapmeshv1.NewEnrollServiceClient(client).Join(timeoutContext(t), req)
	return fault.FromStatus(err)
}

// If any part of a request is changed or swapped in transit, one of its signatures fails to verify.
func TestSignaturesCoverEntireRequest(t *testing.T) {
	t.Parallel()
	mesh := newTestMesh(t)
	addr := mesh.serve(mesh.certificate(true), mesh.admit)

	for name, change := range map[string]func(*iapmeshv1.JoinBody, *iapmeshv1.JoinRequest,
		*[32]byte, map[keyring.JoinSigner]ed25519.PrivateKey){
		"another request for a certificate": func(b *iapmeshv1.JoinBody, _ *iapmeshv1.JoinRequest, _ *[32]byte,
			_ map[keyring.JoinSigner]ed25519.PrivateKey) {
			b.Csr, _ = keyring.NewCSR(newKey(t))
		},
		"another session key": func(b *iapmeshv1.JoinBody, _ *iapmeshv1.JoinRequest, _ *[32]byte,
			_ map[keyring.JoinSigner]ed25519.PrivateKey) {
			b.SessionPublicKey = newKey(t).Public().(ed25519.PublicKey)
		},
		"a provisioning key of another": func(_ *iapmeshv1.JoinBody, _ *iapmeshv1.JoinRequest, _ *[32]byte,
			keys map[keyring.JoinSigner]ed25519.PrivateKey) {
			keys[keyring.SignerProvisioning] = newKey(t)
		},
		"another connection": func(_ *iapmeshv1.JoinBody, _ *iapmeshv1.JoinRequest, ekm *[32]byte,
			_ map[keyring.JoinSigner]ed25519.PrivateKey) {
			ekm[31]++
		},
		"signatures in each other's place": func(_ *iapmeshv1.JoinBody, r *iapmeshv1.JoinRequest, _ *[32]byte,
			keys map[keyring.JoinSigner]ed25519.PrivateKey) {
			keys[keyring.SignerNode], keys[keyring.SignerSession] = keys[keyring.SignerSession],
				keys[keyring.SignerNode]
		},
	} {
		r := mesh.request(addr)
		conn, err := (peer.Pinned{Pin: mesh.secret.Pin()}).Dial(timeoutContext(t), addr)
		must.Do(t, err)
		csr, err := keyring.NewCSR(r.NodeKey)
		must.Do(t, err)

		body := &iapmeshv1.JoinBody{Version: 1, JoinId: r.JoinID[:], KeyId: mesh.secret.ID(), Csr: csr,
			SessionPublicKey: r.SessionKey.Public().(ed25519.PublicKey), Region: "eu-west"}
		req := &iapmeshv1.JoinRequest{}
		keys := map[keyring.JoinSigner]ed25519.PrivateKey{
			keyring.SignerProvisioning: mesh.secret.PrivateKey(), keyring.SignerNode: r.NodeKey,
			keyring.SignerSession: r.SessionKey,
		}

		state := conn.ConnectionState()
		exported, err := state.ExportKeyingMaterial(enroll.ExporterLabel, nil, 32)
		must.Do(t, err)
		ekm := [32]byte(exported)
		change(body, req, &ekm, keys)
		req.Body, err = proto.Marshal(body)
		must.Do(t, err)
		for signer, into := range map[keyring.JoinSigner]*[]byte{
			keyring.SignerProvisioning: &req.ProvisioningSignature, keyring.SignerNode: &req.NodeSignature,
			keyring.SignerSession: &req.SessionSignature,
		} {
			*into, err = keyring.SignJoin(signer, keys[signer], ekm, req.Body)
			must.Do(t, err)
		}

		if err := mesh.callOver(t, conn, req); !fault.Is(err, fault.Unauthenticated) {
			t.Errorf("%s: got error %v, want Unauthenticated", name, err)
		}
		conn.Close()
	}
}

func TestRequestIsRetriedAfterLostResponse(t *testing.T) {
	t.Parallel()
	mesh := newTestMesh(t)
	lost := 0
	mesh.answer = func(a *iapmeshv1.JoinResponse, err error) (*iapmeshv1.JoinResponse, error) {
		if lost++; lost <= 2 {
			return nil, fault.New(fault.Unavailable, "the leader was lost before it could answer")
		}
		return a, err
	}

	e, err := enroll.Join(timeoutContext(t), mesh.request(mesh.serve(mesh.certificate(true), mesh.admit)))
	must.Do(t, err)
	if len(mesh.nodes) != 1 || e.NodeID == "" || mesh.attempts.Load() != 3 {
		t.Errorf("admitted nodes = %v after %d attempts, want one node after 3", mesh.nodes, mesh.attempts.Load())
	}
}

func TestJoinDoesNotRetryAfterRefusal(t *testing.T) {
	t.Parallel()
	for _, kind := range fault.Kinds() {
		if kind == fault.Unavailable {
			continue
		}
		mesh := newTestMesh(t)
		mesh.answer = func(*iapmeshv1.JoinResponse, error) (*iapmeshv1.JoinResponse, error) {
			return nil, fault.New(kind, "no")
		}

		if _, err := enroll.Join(timeoutContext(t), mesh.request(mesh.serve(mesh.certificate(true), mesh.admit))); !fault.Is(err, kind) ||
			mesh.attempts.Load() != 1 {
			t.Errorf("refusal of kind %v: got error %v after %d attempts, want the same kind after 1",
				kind, err, mesh.attempts.Load())
		}
	}
}

// After a CA rotation, the response contains cross-certificates as well as roots. The node presents the
// cross-certificates in its chain, but does not trust them as roots.
func TestJoinerDoesNotTrustCrossCertificatesAsRoots(t *testing.T) {
	t.Parallel()
	mesh, next := newTestMesh(t), newTestMesh(t)
	cross, err := keyring.CrossSign(next.authority, next.caKey, mesh.authority, time.Now())
	must.Do(t, err)
	mesh.answer = func(a *iapmeshv1.JoinResponse, err error) (*iapmeshv1.JoinResponse, error) {
		a.Bundle = [][]byte{cross.Raw, mesh.authority.Certificate.Raw, next.authority.Certificate.Raw}
		return a, err
	}

	e, err := enroll.Join(timeoutContext(t), mesh.request(mesh.serve(mesh.certificate(true), mesh.admit)))
	must.Do(t, err)
	if len(e.Bundle) != 2 || !e.Bundle[0].Equal(mesh.authority.Certificate) ||
		!e.Bundle[1].Equal(next.authority.Certificate) || len(e.Certificate.Certificate) != 4 {
		t.Errorf("got %d roots and a chain of %d certificates, want the 2 real roots and a chain of 4",
			len(e.Bundle), len(e.Certificate.Certificate))
	}
}

// The joining node validates the response. A certificate for another key or under another root would give
// it the wrong identity.
func TestJoinRejectsCertificateForWrongKeyOrRoot(t *testing.T) {
	t.Parallel()
	other := newTestMesh(t)
	for name, change := range map[string]func(mesh *testMesh, a *iapmeshv1.JoinResponse){
		"another key": func(mesh *testMesh, a *iapmeshv1.JoinResponse) {
			key := newKey(t)
			a.Certificate, a.NodeId = mesh.issue(key, false).Raw, keyring.NodeID(key.Public().(ed25519.PublicKey))
		},
		"another root": func(_ *testMesh,
			a *iapmeshv1.JoinResponse) {
			a.Bundle = [][]byte{other.authority.Certificate.Raw}
		},
		"no roots":       func(_ *testMesh, a *iapmeshv1.JoinResponse) { a.Bundle = nil },
		"garbage":        func(_ *testMesh, a *iapmeshv1.JoinResponse) { a.Certificate = []byte("x") },
		"a garbage root": func(_ *testMesh, a *iapmeshv1.JoinResponse) { a.Bundle = append(a.Bundle, []byte("x")) },
		"too many": func(mesh *testMesh, a *iapmeshv1.JoinResponse) {
			for range keyring.MaxChain {
				a.Bundle = append(a.Bundle, mesh.authority.Certificate.Raw)
			}
		},
		"the pinned key, cross-signed, in place of its root": func(mesh *testMesh, a *iapmeshv1.JoinResponse) {
			cross, err := keyring.CrossSign(other.authority, other.caKey, mesh.authority, time.Now())
			must.Do(mesh.t, err)
			a.Bundle = [][]byte{cross.Raw, other.authority.Certificate.Raw}
		},
		"another node's id": func(_ *testMesh, a *iapmeshv1.JoinResponse) { a.NodeId = "n-other" },
		"another domain":    func(_ *testMesh, a *iapmeshv1.JoinResponse) { a.TrustDomain = "other.test" },
	} {
		mesh := newTestMesh(t)
		mesh.answer = func(a *iapmeshv1.JoinResponse, err error) (*iapmeshv1.JoinResponse, error) {
			change(mesh, a)
			return a, err
		}

		if e, err := enroll.Join(timeoutContext(t), mesh.request(mesh.serve(mesh.certificate(true), mesh.admit))); err == nil {
			t.Errorf("%s: Join accepted the response as %+v, want an error", name, e)
		}
	}
}

func TestJoinStopsWhenContextIsDone(t *testing.T) {
	t.Parallel()
	mesh := newTestMesh(t)
	ctx, cancel := context.WithTimeout(t.Context(), 50*time.Millisecond)
	defer cancel()
	if _, err := enroll.Join(ctx, mesh.request("127.0.0.1:1")); !fault.Is(err, fault.Unavailable) ||
		!errors.Is(err, context.DeadlineExceeded) {
		t.Errorf("Join that runs past its context's deadline: got error %v, want Unavailable wrapping DeadlineExceeded",
			err)
	}

	if _, err := enroll.Join(t.Context(), mesh.request()); !fault.Is(err, fault.Invalid) {
		t.Errorf("Join without an address: got error %v, want Invalid", err)
	}
}

func TestOlderTLSAndOtherProtocolsAreRefused(t *testing.T) {
	t.Parallel()
	mesh := newTestMesh(t)
	addr := mesh.serve(mesh.certificate(true), mesh.admit)
	pool := x509.NewCertPool()
	pool.AddCert(mesh.authority.Certificate)

	for name, c := range map[string]*tls.Config{
		"TLS 1.2":  {MaxVersion: tls.VersionTLS12, NextProtos: []string{peer.ProtoJoin}},
		"no ALPN":  {},
		"HTTP/2":   {NextProtos: []string{"h2"}},
		"HTTP/1.1": {NextProtos: []string{"http/1.1"}},
	} {
		c.InsecureSkipVerify = true // only the server's checks are under test
		conn, err := tls.Dial("tcp", addr, c)
		if err == nil {
			_, err = conn.Read(make([]byte, 1))
			conn.Close()
		}
		if err == nil || errors.Is(err, io.EOF) && name == "TLS 1.2" {
			t.Errorf("%s: got error %v, want the server to refuse the connection", name, err)
		}
	}
}

func TestOversizedRequestIsRejectedUnread(t *testing.T) {
	t.Parallel()
	mesh := newTestMesh(t)
	addr := mesh.serve(mesh.certificate(true), mesh.admit)
	for size, kind := range map[int]fault.Kind{0: fault.Unauthenticated,
		keyring.MaxJoinBody + 1: fault.Unauthenticated, 1 << 20: fault.Exhausted} {
		if err := mesh.call(t, addr, &iapmeshv1.JoinRequest{Body: make([]byte, size)}); !fault.Is(err, kind) {
			t.Errorf("body of %d bytes: got error %v, want %v", size, err, kind)
		}
	}

	if mesh.attempts.Load() != 0 {
		t.Errorf("invalid requests reached the leader %d times, want 0", mesh.attempts.Load())
	}
}

// Two hundred connections that stall before or after the TLS handshake must not delay a legitimate join.
func TestStalledJoinersDoNotBlockOthers(t *testing.T) {
	t.Parallel()
	mesh := newTestMesh(t)
	addr := mesh.serve(mesh.certificate(true), mesh.admit)

	var stalled sync.WaitGroup
	for i := range 200 {
		stalled.Go(func() {
			if i%2 == 0 { // stalls before the handshake
				if c, err := net.Dial("tcp", addr); err == nil {
					t.Cleanup(func() { c.Close() })
				}
				return
			}
			// This connection stalls after the handshake.
			if c, err := (peer.Pinned{Pin: mesh.secret.Pin()}).Dial(t.Context(), addr); err == nil {
				t.Cleanup(func() { c.Close() })
			}
		})
	}
	stalled.Wait()

	if _, err := enroll.Join(timeoutContext(t), mesh.request(addr)); err != nil {
		t.Errorf("legitimate join during the stalled connections failed: %v", err)
	}
}

// A client that sends too many requests is told to wait, and is admitted after waiting. Few of its requests
// reach the leader.
func TestJoinRequestFloodIsRateLimited(t *testing.T) {
	t.Parallel()
	mesh := newTestMesh(t)
	addr := mesh.serve(mesh.certificate(true), mesh.admit)

	refused, conn := false, mesh.dial(addr)
	// Requests without a pause exceed the limit of two per second, even on a slow machine.
	for deadline := time.Now().Add(patience); !refused && time.Now().Before(deadline); {
		err := conn.join(t, &iapmeshv1.JoinRequest{Body: []byte{0x08, 0x01}})
		refused = fault.Is(err, fault.Unavailable) && strings.Contains(err.Error(), "too many attempts")
	}
	if !refused {
		t.Errorf("%d attempts without a pause were not rate limited, want \"too many attempts\"", mesh.attempts.Load())
	}

	if _, err := enroll.Join(timeoutContext(t), mesh.request(addr)); err != nil {
		t.Errorf("Join that waits for the rate limit failed: %v", err)
	}
}

// An attacker who knows only a key's ID can flood the control nodes with joins for that key, from many
// addresses. A node that has the key must still be able to join.
func TestFloodWithKeyIDDoesNotLockOutKeyHolder(t *testing.T) {
	t.Parallel()
	mesh := newTestMesh(t)
	addr := mesh.serve(mesh.certificate(true), mesh.admit)
	for _, id := range []string{mesh.secret.ID(), mesh.secret.ID() + " proved"} {
		body, err := proto.Marshal(&iapmeshv1.JoinBody{Version: 1, KeyId: id})
		must.Do(t, err)
		if !mesh.flood(t, addr, body) {
			t.Errorf("a flood of joins for key %q was not rate limited, want \"too many attempts\"", id)
		}
	}

	if _, err := enroll.Join(timeoutContext(t), mesh.request(addr)); err != nil {
		t.Errorf("Join by the key's holder after the flood failed: %v", err)
	}
}

// flood repeats a join request until the per-key rate limit refuses it, and reports whether that happened.
// Each source address stays far below its own limit.
func (mesh *testMesh) flood(t *testing.T, addr string, body []byte) bool {
	t.Helper()
	loopback.Require(t, "127.0.0.2", "127.0.0.249")

	for source := 2; source < 250; source++ {
		client := mesh.dialFrom(addr, fmt.Sprintf("127.0.0.%d", source))
		for range 10 {
			err := client.join(t, &iapmeshv1.JoinRequest{Body: body})
			if fault.Is(err, fault.Unavailable) && strings.Contains(err.Error(), "too many attempts") {
				return true
			}
		}
	}
	return false
}

func FuzzJoin(f *testing.F) {
	mesh := newTestMesh(f)
	l, err := net.Listen("tcp", "127.0.0.1:0")
	must.Do(f, err)
	id, err := peer.NewIdentity(mesh.certificate(true))
	must.Do(f, err)
	port, err := peer.NewPort(peer.Config{Listener: l, Identity: id, Trust: mesh, AnonymousLifetime: time.Hour})
	must.Do(f, err)
	joins, err := port.Listen(peer.ProtoJoin, peer.Nobody)
	must.Do(f, err)
	mesh.run(port.Run)

	client, err := (peer.Pinned{Pin: mesh.secret.Pin()}).Dial(context.Background(), l.Addr().String())
	must.Do(f, err)
	f.Cleanup(func() { client.Close() })
	accepted, err := joins.Accept()
	must.Do(f, err)
	conn, err := peer.Of(accepted)
	must.Do(f, err)
	ctx := grpcpeer.NewContext(context.Background(),
		&grpcpeer.Peer{Addr: conn.RemoteAddr(), AuthInfo: peer.AuthInfo{Conn: conn}})

	good, err := proto.Marshal(&iapmeshv1.JoinBody{Version: 1, KeyId: mesh.secret.ID(), JoinId: make([]byte, 16)})
	must.Do(f, err)
	f.Add(good, []byte("signature"))
	f.Add([]byte{0xff}, []byte{})
	f.Add([]byte(strings.Repeat("x", keyring.MaxJoinBody+1)), []byte{})
	f.Fuzz(func(t *testing.T, body, signature []byte) {
		server := enroll.NewServer(mesh.admit, nil, slog.New(slog.DiscardHandler), nil)
		server.KeyOf = func(string) ed25519.PublicKey { return nil }
		resp, err := server.Join(ctx, &iapmeshv1.JoinRequest{Body: body, ProvisioningSignature: signature,
			NodeSignature: signature, SessionSignature: signature})
		if err == nil {
			t.Fatalf("a fuzzed request was admitted with %v, want an error", resp)
		}
		if kind := fault.KindOf(err); kind != fault.Unauthenticated && kind != fault.Invalid {
			t.Fatal(fmt.Errorf("%v: %w", kind, err))
		}
	})
}
