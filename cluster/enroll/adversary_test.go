package enroll_test

import (
	"context"
	"crypto/ed25519"
	"crypto/tls"
	"fmt"
	"io"
	"net"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"golang.org/x/net/http2"
	"google.golang.org/grpc"
	"google.golang.org/protobuf/proto"

	"github.com/iapmesh/iapmesh/cluster/enroll"
	"github.com/iapmesh/iapmesh/cluster/peer"
	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/keyring"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
	"github.com/iapmesh/iapmesh/testkit/loopback"
	"github.com/iapmesh/iapmesh/testkit/must"
	"github.com/iapmesh/iapmesh/testkit/tier"
)

// These tests cover attackers who try to join without authorization: man-in-the-middle attacks, replays,
// cross-protocol signatures and half-open connections. TestNonControlNodeRedirectsJoinerWithoutSeeingRequest,
// TestSignaturesAreBoundToConnection, TestSignaturesCoverEntireRequest and
// TestOlderTLSAndOtherProtocolsAreRefused cover further attacks.

// signedJoin returns a join request with the signatures that a joining node makes for the given connection.
func (mesh *testMesh) signedJoin(r enroll.Request, conn *peer.Conn) *iapmeshv1.JoinRequest {
	mesh.t.Helper()
	csr, err := keyring.NewCSR(r.NodeKey)
	must.Do(mesh.t, err)
	body, err := proto.Marshal(&iapmeshv1.JoinBody{
		Version: 1, JoinId: r.JoinID[:], KeyId: mesh.secret.ID(), Csr: csr,
		SessionPublicKey: r.SessionKey.Public().(ed25519.PublicKey),
		SealingPublicKey: r.SealingKey, Name: r.Name, Region: r.Region, Roles: r.Roles,
	})
	must.Do(mesh.t, err)

	req := &iapmeshv1.JoinRequest{Body: body}
	ekm := keyingMaterial(mesh.t, conn)
	for signer, s := range map[keyring.JoinSigner]struct {
		key  ed25519.PrivateKey
		into *[]byte
	}{
		keyring.SignerProvisioning: {mesh.secret.PrivateKey(), &req.ProvisioningSignature},
		keyring.SignerNode:         {r.NodeKey, &req.NodeSignature},
		keyring.SignerSession:      {r.SessionKey, &req.SessionSignature},
	} {
		*s.into, err = keyring.SignJoin(signer, s.key, ekm, body)
		must.Do(mesh.t, err)
	}
	return req
}

func keyingMaterial(t testing.TB, conn *peer.Conn) [32]byte {
	t.Helper()
	state := conn.ConnectionState()
	ekm, err := state.ExportKeyingMaterial(enroll.ExporterLabel, nil, 32)
	must.Do(t, err)
	return [32]byte(ekm)
}

// joinConn is a single connection on which a test can send several join requests.
type joinConn struct {
	*peer.Conn
	client iapmeshv1.EnrollServiceClient
}

func (mesh *testMesh) dial(addr string) *joinConn {
	mesh.t.Helper()
	return mesh.dialFrom(addr, "127.0.0.1")
}

// dialFrom is like dial, but connects from the given loopback address.
func (mesh *testMesh) dialFrom(addr, source string) *joinConn {
	mesh.t.Helper()
	d := net.Dialer{LocalAddr: &net.TCPAddr{IP: net.ParseIP(source)}}
	conn, err := (peer.Pinned{Pin: mesh.secret.Pin(), NetDial: d.DialContext}).Dial(timeoutContext(mesh.t), addr)
	must.Do(mesh.t, err)
	client, err := grpc.NewClient("passthrough:///x", conn.DialOptions()...)
	must.Do(mesh.t, err)
	mesh.t.Cleanup(func() { client.Close() })
	client.Connect() // the server closes a connection that stays silent for joinTimeout
	return &joinConn{conn, iapmeshv1.NewEnrollServiceClient(client)}
}

func (l *joinConn) join(t testing.TB, req *iapmeshv1.JoinRequest) error {
	t.Helper()
	_, err := l.client.Join(timeoutContext(t), req)
	return fault.FromStatus(err)
}

// The man in the middle has a certificate from the mesh's own CA, and relays everything to a control node.
// If it is an ordinary node's certificate, the joining node disconnects before it signs anything. With a
// control node's certificate, the attacker gets signatures, but they are valid only for its own connection.
func TestManInTheMiddleGetsNoUsableSignature(t *testing.T) {
	t.Parallel()
	mesh := newTestMesh(t)
	genuine := mesh.serve(mesh.certificate(true), mesh.admit)
	var passed atomic.Int64
	relay := func(ctx context.Context, a *iapmeshv1.RelayJoinRequest) (*iapmeshv1.JoinResponse, error) {
		passed.Add(1)
		resp, err := mesh.dial(genuine).client.Join(ctx, a.Join)
		return resp, fault.FromStatus(err)
	}

	plain := mesh.serve(mesh.certificate(false), relay)
	if _, err := enroll.Join(contextWithTimeout(t, 300*time.Millisecond), mesh.request(plain)); err == nil ||
		passed.Load() != 0 {
		t.Errorf("Join through an ordinary node: error %v, %d requests relayed; want an error and none relayed",
			err, passed.Load())
	}

	stolen := mesh.serve(mesh.certificate(true), relay)
	if _, err := enroll.Join(timeoutContext(t), mesh.request(stolen)); !fault.Is(err, fault.Unauthenticated) ||
		!strings.Contains(err.Error(), "terminates TLS in between") {
		t.Errorf("Join through a stolen control node certificate: got error %v, want Unauthenticated with a hint about TLS termination",
			err)
	}
	if passed.Load() != 1 || len(mesh.nodes) != 0 {
		t.Errorf("relayed requests = %d, admitted nodes = %v; want 1 and none", passed.Load(), mesh.nodes)
	}
}

func contextWithTimeout(t testing.TB, d time.Duration) context.Context {
	t.Helper()
	ctx, cancel := context.WithTimeout(t.Context(), d)
	t.Cleanup(cancel)
	return ctx
}

// A repeated request is answered again on its original connection, and refused on any other, even from the
// same joining node. Two joining nodes each get their own node record, in whichever order their requests
// arrive.
func TestReplayedJoinRequestIsAcceptedOnlyOnOriginalConnection(t *testing.T) {
	t.Parallel()
	mesh := newTestMesh(t)
	addr := mesh.serve(mesh.certificate(true), mesh.admit)
	a, b := mesh.request(addr), mesh.request(addr)
	first, second, third := mesh.dial(addr), mesh.dial(addr), mesh.dial(addr)
	ra, rb := mesh.signedJoin(a, first.Conn), mesh.signedJoin(b, second.Conn)

	for _, step := range []struct {
		name string
		conn *joinConn
		req  *iapmeshv1.JoinRequest
		want fault.Kind // 0 if the join is admitted
	}{
		{"b before a, on a's connection", first, rb, fault.Unauthenticated},
		{"a on b's connection", second, ra, fault.Unauthenticated},
		{"b", second, rb, 0},
		{"a", first, ra, 0},
		{"a again", first, ra, 0},
		{"a on a third connection", third, ra, fault.Unauthenticated},
		{"a's body under b's signatures", first, &iapmeshv1.JoinRequest{
			Body: ra.Body, ProvisioningSignature: rb.ProvisioningSignature, NodeSignature: rb.NodeSignature,
			SessionSignature: rb.SessionSignature,
		}, fault.Unauthenticated},
		{"a cut off", first, &iapmeshv1.JoinRequest{
			Body: ra.Body[:len(ra.Body)-1], ProvisioningSignature: ra.ProvisioningSignature,
			NodeSignature: ra.NodeSignature, SessionSignature: ra.SessionSignature,
		}, fault.Unauthenticated},
	} {
		err := step.conn.join(t, step.req)
		switch {
		case step.want == 0 && err != nil:
			t.Errorf("%s: got error %v, want the join admitted", step.name, err)
		case step.want != 0 && !fault.Is(err, step.want):
			t.Errorf("%s: got error %v, want %v", step.name, err, step.want)
		}
	}

	mesh.mu.Lock()
	defer mesh.mu.Unlock()
	if len(mesh.nodes) != 2 ||
		mesh.nodes[string(a.JoinID[:])] != keyring.NodeID(a.NodeKey.Public().(ed25519.PublicKey)) {
		t.Errorf("admitted nodes = %v, want two, including node a under its join ID", mesh.nodes)
	}
}

// A signature for one purpose must be invalid for any other, even if an attacker can choose the signed
// data. Nodes sign certificate requests, checkpoints, announcements and TLS handshakes, and a joining node
// signs its request with three keys.
func TestSignaturesAreDomainSeparated(t *testing.T) {
	t.Parallel()
	mesh := newTestMesh(t)
	addr := mesh.serve(mesh.certificate(true), mesh.admit)
	r := mesh.request(addr)
	conn := mesh.dial(addr)
	good := mesh.signedJoin(r, conn.Conn)

	digest := keyring.JoinDigest(keyingMaterial(t, conn.Conn), good.Body)
	csr, err := keyring.ParseCSR(mustCSR(t, r.NodeKey))
	must.Do(t, err)
	context13 := append([]byte(strings.Repeat(" ", 64)+"TLS 1.3, client CertificateVerify\x00"), digest[:]...)
	foreign := map[string][]byte{
		"the digest alone": ed25519.Sign(r.NodeKey, digest[:]),
		"another version": ed25519.Sign(r.NodeKey,
			append([]byte("iapmesh/join/v2/node"), digest[:]...)),
		"no signer": ed25519.Sign(r.NodeKey, append([]byte("iapmesh/join/v1/"), digest[:]...)),
		"the announcement of a key": ed25519.Sign(r.NodeKey,
			keyring.AnnouncementMessage("/join/v1/node"+string(digest[:]))),
		"a checkpoint of the audit log": ed25519.Sign(r.NodeKey,
			[]byte("iapmesh/audit/m-1/n-1/r-1\n1\n"+string(digest[:]))),
		"a TLS 1.3 handshake":         ed25519.Sign(r.NodeKey, context13),
		"a request for a certificate": csr.Signature,
		"a session token": ed25519.Sign(r.NodeKey,
			append([]byte("eyJhbGciOiJFZERTQSJ9."), digest[:]...)),
		"the same, as Ed25519ctx":      mustSignEd25519ctx(t, r.NodeKey, digest[:]),
		"the provisioning key's place": good.ProvisioningSignature,
		"the session key's place":      good.SessionSignature,
	}

	for name, signature := range foreign {
		bad := proto.CloneOf(good)
		bad.NodeSignature = signature
		if err := conn.join(t, bad); !fault.Is(err, fault.Unauthenticated) {
			t.Errorf("join with %s as the node signature: got error %v, want Unauthenticated", name, err)
		}
	}

	// Conversely, a join signature must not be valid for a key announcement, whichever node name an attacker
	// picks.
	pub := r.SessionKey.Public().(ed25519.PublicKey)
	for _, node := range []string{"", "n-1", "/join/v1/session",
		strings.TrimPrefix("iapmesh/join/v1/session"+string(digest[:]), "iapmesh/announce/v1")} {
		if ed25519.Verify(pub, keyring.AnnouncementMessage(node), good.SessionSignature) {
			t.Errorf("the join signature also verifies as a session key announcement for node %q, want it invalid", node)
		}
	}

	if err := conn.join(t, good); err != nil {
		t.Errorf("the correctly signed join was refused: %v", err)
	}
}

func mustCSR(t testing.TB, key ed25519.PrivateKey) []byte {
	t.Helper()
	der, err := keyring.NewCSR(key)
	must.Do(t, err)
	return der
}

func mustSignEd25519ctx(t testing.TB, key ed25519.PrivateKey, message []byte) []byte {
	t.Helper()
	sig, err := key.Sign(nil, append([]byte("iapmesh/join/v1/node"), message...),
		&ed25519.Options{Context: "iapmesh"})
	must.Do(t, err)
	return sig
}

// Attackers hold 10,000 connections open at every stage of the handshake, from 200 addresses. Legitimate
// joins must still succeed. The test is not parallel, because joins in other tests would miss their
// 15-second timeout.
func TestJoinSucceedsDespiteTenThousandHalfOpenConnections(t *testing.T) {
	tier.Long(t)
	loopback.Require(t, "127.1.0.1")

	const connections, sources = 10_000, 200
	mesh := newTestMesh(t)
	addr := mesh.serve(mesh.certificate(true), mesh.admit)
	hello := clientHello(t)

	flood, stop := context.WithCancel(t.Context())
	var opened, failed atomic.Int64
	var attackers sync.WaitGroup
	for source := range sources {
		attackers.Go(func() {
			from := &net.Dialer{LocalAddr: &net.TCPAddr{IP: net.IPv4(127, 1, byte(source>>8), byte(source))},
				Timeout: patience}
			for i := range connections / sources {
				// Do not outrun the server: a dial takes many seconds once the kernel's accept queue is full.
				for opened.Load()-mesh.accepted.Load() > sources && flood.Err() == nil {
					<-time.After(time.Millisecond)
				}
				c, err := from.DialContext(flood, "tcp", addr)
				if err != nil {
					failed.Add(1)
					continue
				}
				defer c.Close() // keeps all connections open until the end
				opened.Add(1)
				switch i % 4 {
				case 0: // sends nothing
				case 1: // sends half of the ClientHello
					_, _ = c.Write(hello[:len(hello)/2])
				case 2: // sends the ClientHello and then stalls
					_, _ = c.Write(hello)
				case 3: // speaks another protocol
					_, _ = c.Write([]byte("GET / HTTP/1.1\r\n"))
				}
			}
			<-flood.Done()
		})
	}

	for i := range 10 {
		began := time.Now()
		if _, err := enroll.Join(timeoutContext(t), mesh.request(addr)); err != nil {
			t.Errorf("join %d failed with %d half-open connections: %v", i, opened.Load(), err)
		}
		t.Logf("join %d with %d half-open connections took %v", i, opened.Load(), time.Since(began).Round(time.Millisecond))
		for opened.Load()+failed.Load() < int64(i+1)*connections/10 && flood.Err() == nil {
			select {
			case <-time.After(5 * time.Millisecond):
			case <-t.Context().Done():
				t.Fatal("the test ended before the attackers had opened their connections")
			}
		}
	}

	if opened.Load() < connections*9/10 {
		t.Errorf("opened %d of %d connections, want at least 90%% for a meaningful flood", opened.Load(), connections)
	}
	stop()
	attackers.Wait()
}

// clientHello returns the first TLS record that a real client sends.
func clientHello(t testing.TB) []byte {
	t.Helper()
	client, server := net.Pipe()
	defer server.Close()
	go func() {
		defer client.Close()
		_ = tls.Client(client, &tls.Config{InsecureSkipVerify: true,
			NextProtos: []string{peer.ProtoJoin}}).Handshake()
	}()

	head := make([]byte, 5)
	_, err := io.ReadFull(server, head)
	must.Do(t, err)
	rest := make([]byte, int(head[3])<<8|int(head[4]))
	_, err = io.ReadFull(server, rest)
	must.Do(t, err)
	return append(head, rest...)
}

// FuzzFrames sends arbitrary bytes in place of gRPC frames, with and without the HTTP/2 preface. The server
// must survive them and still admit the next node.
func FuzzFrames(f *testing.F) {
	mesh := newTestMesh(f)
	addr := mesh.serve(mesh.certificate(true), mesh.admit)

	settings := []byte{0, 0, 0, 4, 0, 0, 0, 0, 0}
	headers := append([]byte{0, 0, 4, 1, 4, 0, 0, 0, 1}, "abcd"...)
	data := append([]byte{0, 0, 5, 0, 1, 0, 0, 0, 1}, 0, 0xff, 0xff, 0xff, 0xff)
	f.Add(true, settings)
	f.Add(true, append(append(append([]byte{}, settings...), headers...), data...))
	f.Add(true, []byte{0xff, 0xff, 0xff, 0, 0, 0, 0, 0, 1})
	f.Add(true, append(append([]byte{}, settings...), 0, 0, 4, 8, 0, 0, 0, 0, 0, 0, 0, 0, 0))
	f.Add(false, []byte("GET / HTTP/1.1\r\n\r\n"))

	n := 0
	f.Fuzz(func(t *testing.T, preface bool, frames []byte) {
		if len(frames) > 1<<16 {
			return
		}

		ctx, cancel := context.WithTimeout(context.Background(), patience)
		defer cancel()
		conn, err := (peer.Pinned{Pin: mesh.secret.Pin()}).Dial(ctx, addr)
		if err != nil {
			t.Fatalf("the server no longer answers: %v", err)
		}
		defer conn.Close()

		if preface {
			_, _ = conn.Write([]byte(http2.ClientPreface))
		}
		_, _ = conn.Write(frames)
		if n++; n <= 8 || n%256 == 0 { // after every seed, and then only occasionally, because a join costs more than the frames
			if err := mesh.joinNewNode(ctx, t, addr); err != nil {
				t.Fatalf("join failed after %d bytes of fuzzed frames: %v", len(frames), err)
			}
		}
	})
}

// joinNewNode joins a new node from its own source address, so that the fuzzed frames and earlier joins do
// not count against its rate limit.
func (mesh *testMesh) joinNewNode(ctx context.Context, t testing.TB, addr string) error {
	t.Helper()
	loopback.Require(t, "127.0.1.1")
	r := mesh.requestOf(t, addr)
	r.Pinned = func(pin [32]byte) peer.Pinned {
		return peer.Pinned{Pin: pin,
			NetDial: (&net.Dialer{LocalAddr: &net.TCPAddr{IP: net.IPv4(127, 0, 1, 1+r.JoinID[0]%250)}}).DialContext}
	}

	got, err := enroll.Join(ctx, r)
	if err != nil {
		return fmt.Errorf("join: %w", err)
	}

	mesh.mu.Lock()
	defer mesh.mu.Unlock()
	if id := keyring.NodeID(r.NodeKey.Public().(ed25519.PublicKey)); got.NodeID != id ||
		mesh.nodes[string(r.JoinID[:])] != id {
		return fmt.Errorf("admitted as %s, the leader knows %s, want %s", got.NodeID, mesh.nodes[string(r.JoinID[:])],
			id)
	}
	return nil
}
