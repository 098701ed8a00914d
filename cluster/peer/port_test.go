package peer_test

import (
	"crypto/ed25519"
	"crypto/tls"
	"net"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/prometheus/client_golang/prometheus"

	"github.com/iapmesh/iapmesh/cluster/peer"
	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/testkit/waittest"
)

var allProtos = map[string]peer.Policy{
	peer.ProtoJoin: peer.Nobody, peer.ProtoRaft: peer.ControlNode, peer.ProtoMesh: peer.AnyNode,
	peer.ProtoAdmin: peer.Admin,
	"known":         peer.KnownNode, "proxies": peer.Proxy,
}

func TestEachProtocolAdmitsOnlyPeersItsPolicyAllows(t *testing.T) {
	t.Parallel()
	m := newMesh(t)
	now := time.Now() // freeze the server's clock, because the test covers the tolerance for clock skew
	server := m.port(m.node("c1", keyring.RoleControl),
		func(c *peer.Config) { c.Clock = func() time.Time { return now } }, allProtos)

	plainKey := newKey()
	m.nodes["n9"] = &keyring.Node{ID: "n9", Region: "r1", Roles: []keyring.Role{keyring.RoleProxy},
		PublicKey: plainKey.Public().(ed25519.PublicKey), State: keyring.NodeActive}
	m.publish()
	stranger := newKey()
	foreign := newMesh(t)
	foreignKey := newKey()
	m.nodes["n8"] = &keyring.Node{ID: "n8", Region: "r1", PublicKey: foreignKey.Public().(ed25519.PublicKey),
		State: keyring.NodeActive}
	m.publish()
	inState := func(id string, s keyring.NodeState) *tls.Certificate {
		cert := m.node(id, keyring.RoleControl)
		m.setState(id, s)
		return cert
	}
	private := m.node("n2", keyring.RoleProxy)
	m.nodes["n2"].Private = true
	revokedAdmin := m.admin("a2", "bob", inOneHour())
	m.admins["a2"].RevokedAt = time.Now()
	m.publish()

	for name, tc := range map[string]struct {
		cert  *tls.Certificate
		wants string // the protocols that admit this peer, separated by spaces
	}{
		"control node": {m.node("c2", keyring.RoleControl),
			"iapmesh-join/1 iapmesh-raft/1 iapmesh-mesh/1 known"},
		"proxy": {m.node("n1", keyring.RoleProxy),
			"iapmesh-join/1 iapmesh-mesh/1 known proxies"},
		"private proxy":          {private, "iapmesh-join/1 iapmesh-mesh/1 known"},
		"administrator":          {m.admin("a1", "ana", inOneHour()), "iapmesh-join/1 h2"},
		"no certificate":         {nil, "iapmesh-join/1"},
		"revoked administrator":  {revokedAdmin, "iapmesh-join/1"},
		"expired administrator":  {m.admin("a3", "eve", now.Add(-2*time.Minute)), "iapmesh-join/1"},
		"administrator by clock": {m.admin("a4", "mel", now.Add(-10*time.Second)), "iapmesh-join/1 h2"},
		"enrolled": {inState("s1", keyring.NodeEnrolled),
			"iapmesh-join/1 iapmesh-raft/1 iapmesh-mesh/1 known"},
		"expired": {inState("s2", keyring.NodeExpired),
			"iapmesh-join/1 iapmesh-raft/1 iapmesh-mesh/1 known"},
		"quarantined":              {inState("s3", keyring.NodeQuarantined), "iapmesh-join/1 known"},
		"revoked":                  {inState("s4", keyring.NodeRevoked), "iapmesh-join/1 known"},
		"left":                     {inState("s5", keyring.NodeLeft), "iapmesh-join/1 known"},
		"chains but has no record": {m.issue(stranger, "/control/r1/c1", inOneHour()), "iapmesh-join/1"},
		"plain node, control's ID": {m.issue(plainKey, "/control/r1/c1", inOneHour()), "iapmesh-join/1"},
		"plain node, control's kind": {m.issue(plainKey, "/control/r1/n9", inOneHour()),
			"iapmesh-join/1 iapmesh-mesh/1 known proxies"},
		"another node's ID":  {m.issue(plainKey, "/node/r1/n1", inOneHour()), "iapmesh-join/1"},
		"administrator's ID": {m.issue(plainKey, "/admin/ana", inOneHour()), "iapmesh-join/1"},
		"no SPIFFE ID":       {m.issue(plainKey, "", inOneHour()), "iapmesh-join/1"},
		"longer SPIFFE path": {m.issue(plainKey, "/node/r1/n9/x", inOneHour()), "iapmesh-join/1"},
		"expired, by record": {m.issue(plainKey, "/node/r1/n9", time.Now().Add(-72*time.Hour)),
			"iapmesh-join/1 iapmesh-mesh/1 known proxies"},
		"other CA, key on record": {foreign.issue(foreignKey, "/node/r1/n8", inOneHour()),
			"iapmesh-join/1 iapmesh-mesh/1 known"},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			d := m.dialer(tc.cert)
			for proto := range allProtos {
				err := dialAndEcho(t, d, proto, "c1", server.addr)
				admitted := strings.Contains(" "+tc.wants+" ", " "+proto+" ")
				if admitted && err != nil {
					t.Errorf("protocol %s refused the peer, want it admitted: %v", proto, err)
				}
				if !admitted && err == nil {
					t.Errorf("protocol %s admitted the peer, want it refused", proto)
				}
			}
		})
	}
}

func TestServerIsVerifiedAgainstNodeRecord(t *testing.T) {
	t.Parallel()
	m := newMesh(t)
	client := m.node("c1", keyring.RoleControl)
	serves := map[string]peer.Policy{peer.ProtoMesh: peer.AnyNode, peer.ProtoRaft: peer.ControlNode,
		peer.ProtoProxy: peer.AnyNode}
	plain := m.port(m.node("n1", keyring.RoleProxy), nil, serves)
	control := m.port(m.node("c2", keyring.RoleControl), nil, serves)
	impostor := m.port(m.issue(newKey(), "/control/r1/c2", inOneHour()),
		nil, map[string]peer.Policy{peer.ProtoMesh: peer.AnyNode})
	gone := m.port(m.node("c3", keyring.RoleControl), nil, map[string]peer.Policy{peer.ProtoMesh: peer.AnyNode})
	m.setState("c3", keyring.NodeQuarantined)
	old := m.node("c4", keyring.RoleControl)
	off := m.port(m.issue(old.PrivateKey.(ed25519.PrivateKey), "/control/r1/c4", time.Now().Add(-72*time.Hour)),
		nil, map[string]peer.Policy{peer.ProtoMesh: peer.AnyNode})

	for name, tc := range map[string]struct {
		proto, node string
		server      *port
		want        fault.Kind
		ok          bool
	}{
		"the node meant":              {peer.ProtoMesh, "n1", plain, 0, true},
		"any control node":            {peer.ProtoMesh, "", control, 0, true},
		"raft to a control node":      {peer.ProtoRaft, "c2", control, 0, true},
		"expired, by record":          {peer.ProtoMesh, "c4", off, 0, true},
		"another node":                {peer.ProtoMesh, "n1", control, fault.Unauthenticated, false},
		"plain node where control":    {peer.ProtoMesh, "", plain, fault.Denied, false},
		"raft to a plain node":        {peer.ProtoRaft, "n1", plain, fault.Denied, false},
		"users' requests to a proxy":  {peer.ProtoProxy, "n1", plain, 0, true},
		"users' requests to another":  {peer.ProtoProxy, "c2", control, fault.Denied, false},
		"chains but has no record":    {peer.ProtoMesh, "c2", impostor, fault.Unauthenticated, false},
		"quarantined":                 {peer.ProtoMesh, "c3", gone, fault.Denied, false},
		"protocol that is not served": {"iapmesh-nope/1", "c2", control, fault.Unavailable, false},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			err := dialAndEcho(t, m.dialer(client), tc.proto, tc.node, tc.server.addr) // a new dialer, which has no cached addresses
			if tc.ok && err != nil {
				t.Fatal(err)
			}
			if !tc.ok && !fault.Is(err, tc.want) {
				t.Fatalf("dial: got error %v, want %v", err, tc.want)
			}
		})
	}
}

func TestInvalidTLSHandshakesAreRefused(t *testing.T) {
	t.Parallel()
	m := newMesh(t)
	server := m.port(m.node("c1", keyring.RoleControl), nil, allProtos)

	for name, tc := range map[string]struct {
		config *tls.Config
		want   string
	}{
		"TLS 1.2": {&tls.Config{MaxVersion: tls.VersionTLS12, NextProtos: []string{peer.ProtoJoin}},
			"protocol version"},
		"no ALPN": {&tls.Config{}, "internal error"},
		"unknown ALPN": {&tls.Config{NextProtos: []string{"http/1.1", "iapmesh-join/2"}},
			"no application protocol"},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			tc.config.InsecureSkipVerify = true
			c, err := tls.Dial("tcp", server.addr, tc.config)
			if err == nil {
				c.Close()
				t.Fatalf("the handshake succeeded with protocol %q, want it refused", c.ConnectionState().NegotiatedProtocol)
			}
			if !strings.Contains(err.Error(), tc.want) {
				t.Fatalf("handshake: got error %v, want %q", err, tc.want)
			}
		})
	}

	t.Run("no tickets", func(t *testing.T) {
		t.Parallel()
		cache := tls.NewLRUClientSessionCache(8)
		for range 2 {
			c, err := tls.Dial("tcp", server.addr,
				&tls.Config{InsecureSkipVerify: true, NextProtos: []string{peer.ProtoJoin}, ClientSessionCache: cache})
			if err != nil {
				t.Fatal(err)
			}
			if err := checkEcho(c); err != nil { // any session ticket would have arrived by now
				t.Fatal(err)
			}
			if c.ConnectionState().DidResume {
				t.Fatal("a TLS session was resumed, want session tickets disabled")
			}
			c.Close()
		}
	})
}

func TestRecheckClosesConnectionsOfRevokedPeers(t *testing.T) {
	t.Parallel()
	m := newMesh(t)
	server := m.port(m.node("c1", keyring.RoleControl), nil, allProtos)
	victim := m.dialer(m.node("n1", keyring.RoleProxy))
	other := m.dialer(m.node("n2", keyring.RoleProxy))
	ana := m.dialer(m.admin("a1", "ana", inOneHour()))

	cut, kept, admin := open(t, victim, peer.ProtoMesh, server), open(t, other, peer.ProtoMesh, server), open(t,
		ana, peer.ProtoAdmin, server)

	m.setState("n1", keyring.NodeRevoked)
	server.Recheck()
	waitForClose(t, cut)
	if err := checkEcho(kept); err != nil {
		t.Fatalf("an unrelated node's connection failed, want it kept open: %v", err)
	}

	m.admins["a1"].RevokedAt = time.Now()
	m.publish()
	server.Recheck()
	waitForClose(t, admin)

	m.setState("c1", keyring.NodeQuarantined)
	other.Recheck()
	if _, err := kept.Write([]byte("x")); err == nil {
		t.Error("the dialed connection to a quarantined server is still open")
	}
	if _, err := kept.Peer(); !fault.Is(err, fault.Denied) {
		t.Errorf("Peer() of the connection to a quarantined server: got error %v, want Denied", err)
	}
}

// open returns a working connection to c1.
func open(t *testing.T, d *peer.Dialer, proto string, server *port) *peer.Conn {
	t.Helper()
	c, err := d.Dial(t.Context(), proto, "c1", server.addr)
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { c.Close() })
	if err := checkEcho(c); err != nil {
		t.Fatal(err)
	}
	return c
}

func TestStalledHandshakesDoNotBlockOthers(t *testing.T) {
	t.Parallel()
	m := newMesh(t)
	registry := prometheus.NewRegistry()
	server := m.port(m.node("c1", keyring.RoleControl), func(c *peer.Config) {
		c.Registerer = registry
		c.MaxHandshakes, c.MaxHandshakesPerSource = 100, 50
	}, allProtos)

	for range 200 {
		c, err := net.Dial("tcp", server.addr)
		if err != nil {
			t.Fatal(err)
		}
		defer c.Close()
	}

	d := m.dialer(m.node("n1", keyring.RoleProxy))
	if err := dialAndEcho(t, d, peer.ProtoMesh, "c1", server.addr); err != nil {
		t.Fatalf("a legitimate peer failed to connect among 200 half-open connections: %v", err)
	}
	if n := metric(t, registry, "iapmesh_peer_evicted_total"); n < 100 {
		t.Errorf("evicted handshakes = %v, want at least 100", n)
	}
}

func TestConcurrentHandshakesDoNotEvictEachOther(t *testing.T) {
	t.Parallel()
	m := newMesh(t)
	server := m.port(m.node("c1", keyring.RoleControl), func(c *peer.Config) {
		c.MaxHandshakes, c.HandshakePatience = 2, patience
	}, allProtos)
	d := m.dialer(m.node("n1", keyring.RoleProxy))
	var nodes sync.WaitGroup
	for range 40 {
		nodes.Go(func() {
			if err := dialAndEcho(t, d, peer.ProtoMesh, "", server.addr); err != nil {
				t.Errorf("concurrent dial failed: %v", err)
			}
		})
	}
	nodes.Wait()
}

func TestStalledHandshakeTimesOut(t *testing.T) {
	t.Parallel()
	m := newMesh(t)
	server := m.port(m.node("c1", keyring.RoleControl),
		func(c *peer.Config) { c.HandshakeTimeout = 50 * time.Millisecond }, allProtos)
	c, err := net.Dial("tcp", server.addr)
	if err != nil {
		t.Fatal(err)
	}
	defer c.Close()
	waitForClose(t, c)
}

func TestOldestAnonymousConnectionIsEvictedAtLimit(t *testing.T) {
	t.Parallel()
	m := newMesh(t)
	server := m.port(m.node("c1", keyring.RoleControl), func(c *peer.Config) { c.MaxAnonymousPerSource = 2 },
		allProtos)

	joiner := peer.Pinned{Pin: m.pin()}
	var conns []*peer.Conn
	for range 3 {
		c, err := joiner.Dial(t.Context(), server.addr)
		if err != nil {
			t.Fatal(err)
		}
		defer c.Close()
		if err := checkEcho(c); err != nil {
			t.Fatal(err)
		}
		conns = append(conns, c)
	}

	waitForClose(t, conns[0])
	if err := checkEcho(conns[2]); err != nil {
		t.Errorf("the newest anonymous connection failed, want only the oldest evicted: %v", err)
	}

	brief := m.port(m.node("c2", keyring.RoleControl),
		func(c *peer.Config) { c.AnonymousLifetime = 50 * time.Millisecond }, allProtos)
	c, err := joiner.Dial(t.Context(), brief.addr)
	if err != nil {
		t.Fatal(err)
	}
	defer c.Close()
	waitForClose(t, c)
}

// A removed node loses its existing connections. It may open new ones for the few protocols that still
// admit it, but they are limited like anonymous connections.
func TestRemovedNodeGetsAnonymousConnectionLimits(t *testing.T) {
	t.Parallel()
	m := newMesh(t)
	server := m.port(m.node("c1", keyring.RoleControl), func(c *peer.Config) { c.MaxAnonymousPerSource = 1 },
		allProtos)
	d := m.dialer(m.node("n1", keyring.RoleProxy))
	dial := func() *peer.Conn { return open(t, d, "known", server) }
	trusted := []*peer.Conn{dial(), dial()}

	m.setState("n1", keyring.NodeRevoked)
	server.Recheck()
	for _, c := range trusted {
		waitForClose(t, c)
	}

	first := dial()
	second := dial()
	waitForClose(t, first)
	server.Recheck()
	if err := checkEcho(second); err != nil {
		t.Errorf("the removed node's newest connection failed, want only the older one evicted: %v", err)
	}
}

func TestAuthenticatedConnectionsAreLimitedPerProtocol(t *testing.T) {
	t.Parallel()
	m := newMesh(t)
	server := m.port(m.node("c1", keyring.RoleControl), func(c *peer.Config) { c.MaxConns = 1 }, allProtos)
	d := m.dialer(m.node("n1", keyring.RoleProxy))

	first, err := d.Dial(t.Context(), peer.ProtoMesh, "c1", server.addr)
	if err != nil {
		t.Fatal(err)
	}
	if err := checkEcho(first); err != nil {
		t.Fatal(err)
	}

	if err := dialAndEcho(t, d, peer.ProtoMesh, "c1", server.addr); err == nil {
		t.Fatal("a second connection was admitted with MaxConns = 1, want it refused")
	}
	if err := dialAndEcho(t, d, "known", "c1", server.addr); err != nil {
		t.Errorf("connection for another protocol failed, want a separate limit: %v", err)
	}
	if err := dialAndEcho(t, d, "proxies", "c1", server.addr); err != nil {
		t.Errorf("connection for the proxies' protocol failed, want a separate limit: %v", err)
	}
	if err := checkEcho(first); err != nil {
		t.Errorf("the first connection failed, want it kept open: %v", err)
	}

	first.Close()
	waittest.Eventually(t, "a new connection is admitted", func() bool { return dialAndEcho(t, d, peer.ProtoMesh, "c1", server.addr) == nil })
}

func TestListenerWithoutMeshStateAdmitsOnlyJoins(t *testing.T) {
	t.Parallel()
	m := newMesh(t)
	cert := m.node("n1", keyring.RoleProxy)
	server := m.port(m.node("c1", keyring.RoleControl), nil, allProtos)
	d := m.dialer(cert)

	m.view.Store(nil)
	if err := dialAndEcho(t, d, peer.ProtoMesh, "c1", server.addr); !fault.Is(err, fault.Unavailable) {
		t.Errorf("dial without a view or a bundle: got error %v, want Unavailable", err)
	}

	bundled, err := peer.NewDialer(peer.DialConfig{Timeout: patience, Identity: identity(t, cert),
		Bundle: func() *peer.Bundle {
			return &peer.Bundle{Roots: m.roots(), TrustDomain: trustDomain}
		}})
	if err != nil {
		t.Fatal(err)
	}
	if err := dialAndEcho(t, bundled, peer.ProtoMesh, "c1", server.addr); err == nil {
		t.Error("a server without a view admitted a node, want it refused")
	}
	if err := dialAndEcho(t, bundled, peer.ProtoJoin, "c1", server.addr); err != nil {
		t.Errorf("join connection failed, want it to work without a view: %v", err)
	}
}

func TestServerPresentsRenewedCertificate(t *testing.T) {
	t.Parallel()
	m := newMesh(t)
	first := m.node("c1", keyring.RoleControl)
	id := identity(t, first)
	server := m.port(nil, func(c *peer.Config) { c.Identity = id }, allProtos)
	d := m.dialer(m.node("n1", keyring.RoleProxy))

	next := m.issue(first.PrivateKey.(ed25519.PrivateKey), "/control/r1/c1", inOneHour())
	if err := id.Set(next); err != nil {
		t.Fatal(err)
	}

	c, err := d.Dial(t.Context(), peer.ProtoMesh, "c1", server.addr)
	if err != nil {
		t.Fatal(err)
	}
	defer c.Close()
	if got := c.ConnectionState().PeerCertificates[0]; string(got.Raw) != string(next.Certificate[0]) {
		t.Error("the server presented the old certificate, want the renewed one")
	}

	if err := id.Set(&tls.Certificate{Certificate: next.Certificate, PrivateKey: newKey()}); !fault.Is(err,
		fault.Invalid) {
		t.Errorf("Set with a mismatched private key: got error %v, want Invalid", err)
	}
}

func TestListenRejectsInvalidPolicyAndDuplicateProtocol(t *testing.T) {
	t.Parallel()
	m := newMesh(t)
	server := m.port(m.node("c1", keyring.RoleControl), nil, allProtos)
	for _, policy := range []peer.Policy{"", "role:", "everybody"} {
		if _, err := server.Listen("x", policy); !fault.Is(err, fault.Invalid) {
			t.Errorf("Listen with policy %q: got error %v, want Invalid", policy, err)
		}
	}

	if _, err := server.Listen(peer.ProtoJoin, peer.Nobody); !fault.Is(err, fault.Invalid) {
		t.Errorf("Listen for a duplicate protocol: got error %v, want Invalid", err)
	}
}

func TestClosedListenerRefusesOnlyItsOwnProtocol(t *testing.T) {
	t.Parallel()
	m := newMesh(t)
	server := m.port(m.node("c1", keyring.RoleControl), nil,
		map[string]peer.Policy{peer.ProtoMesh: peer.AnyNode})
	l, err := server.Listen("extra", peer.AnyNode)
	if err != nil {
		t.Fatal(err)
	}

	d := m.dialer(m.node("n1", keyring.RoleProxy))
	waiting, err := d.Dial(t.Context(), "extra", "c1", server.addr) // this connection is never accepted
	if err != nil {
		t.Fatal(err)
	}
	defer waiting.Close()

	l.Close()
	waitForClose(t, waiting)
	if _, err := l.Accept(); err == nil {
		t.Error("Accept on a closed listener succeeded, want an error")
	}

	if err := dialAndEcho(t, d, "extra", "c1", server.addr); err == nil {
		t.Error("dial of the closed listener's protocol succeeded, want it refused")
	}
	if err := dialAndEcho(t, d, peer.ProtoMesh, "c1", server.addr); err != nil {
		t.Errorf("dial of another protocol failed, want it unaffected: %v", err)
	}
}

func TestDialsSucceedDuringConcurrentRechecks(t *testing.T) {
	t.Parallel()
	m := newMesh(t)
	server := m.port(m.node("c1", keyring.RoleControl), nil, allProtos)
	d := m.dialer(m.node("n1", keyring.RoleProxy))

	var wg sync.WaitGroup
	for range 40 {
		wg.Go(func() {
			if err := dialAndEcho(t, d, peer.ProtoMesh, "c1", server.addr); err != nil {
				t.Errorf("concurrent dial failed: %v", err)
			}
		})
	}
	wg.Go(func() {
		for range 50 {
			m.publish()
			server.Recheck()
			d.Recheck()
		}
	})
	wg.Wait()
}

// metric sums a counter over its labels.
func metric(t *testing.T, g prometheus.Gatherer, name string) float64 {
	t.Helper()
	families, err := g.Gather()
	if err != nil {
		t.Fatal(err)
	}
	sum := 0.0
	for _, f := range families {
		if f.GetName() == name {
			for _, s := range f.GetMetric() {
				sum += s.GetCounter().GetValue()
			}
		}
	}
	return sum
}
