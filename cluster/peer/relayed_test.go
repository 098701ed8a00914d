package peer_test

import (
	"bytes"
	"io"
	"net"
	"net/netip"
	"testing"

	"github.com/iapmesh/iapmesh/cluster/peer"
	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/keyring"
)

// relayFixture is a site proxy with an idle reverse connection to a relay. The test acts as the relay.
type relayFixture struct {
	*mesh
	site            *port
	served          net.Listener
	siteDialer      *peer.Dialer
	inside, outside net.Conn
}

var callerAddress = netip.MustParseAddrPort("192.0.2.7:4711")

func newRelayFixture(t *testing.T, relayRole keyring.Role) *relayFixture {
	t.Helper()
	s := &relayFixture{mesh: newMesh(t)}
	cert := s.node("plant", keyring.RoleProxy)
	s.nodes["plant"].Addresses.DialOut = true
	s.site, s.siteDialer = s.port(cert, nil, map[string]peer.Policy{peer.ProtoMesh: peer.AnyNode}), s.dialer(cert)
	relay := s.port(s.node("relay", relayRole), nil, nil)

	spares, err := relay.Listen(peer.ProtoReverse, peer.DialOut)
	if err != nil {
		t.Fatal(err)
	}
	if s.served, err = s.site.Listen(peer.ProtoProxy, peer.Proxy); err != nil {
		t.Fatal(err)
	}
	if s.inside, err = s.siteDialer.Dial(t.Context(), peer.ProtoReverse, "relay", relay.addr); err != nil {
		t.Fatal(err)
	}
	if s.outside, err = spares.Accept(); err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { s.inside.Close(); s.outside.Close() })
	return s
}

// call makes the site adopt the reverse connection for ProtoProxy, and performs the caller's handshake over
// it.
func (s *relayFixture) call(d *peer.Dialer, over net.Conn, proto, node string) (*peer.Conn, error) {
	s.t.Helper()
	if err := s.site.AdoptRelayed(s.inside, peer.ProtoProxy, []byte("y"), callerAddress); err != nil {
		s.t.Fatal(err)
	}
	if _, err := io.ReadFull(s.outside, make([]byte, 1)); err != nil {
		s.t.Fatal(err)
	}
	return d.DialOver(s.t.Context(), over, proto, node)
}

// tappedConn is a malicious relay's connection. It records the caller's bytes, and can corrupt them.
type tappedConn struct {
	net.Conn
	seen    bytes.Buffer
	changes bool
}

func (c *tappedConn) Write(p []byte) (int, error) {
	c.seen.Write(p)
	if c.changes {
		p = bytes.Clone(p)
		p[len(p)-1] ^= 1
	}
	return c.Conn.Write(p)
}

func TestRelayCannotReadOrModifyTraffic(t *testing.T) {
	t.Parallel()
	s := newRelayFixture(t, keyring.RoleProxy)
	relay := &tappedConn{Conn: s.outside}
	c, err := s.call(s.dialer(s.node("us", keyring.RoleProxy)), relay, peer.ProtoProxy, "plant")
	if err != nil {
		t.Fatal(err)
	}

	at, err := s.served.Accept()
	if err != nil {
		t.Fatal(err)
	}
	if who, err := at.(*peer.Conn).Peer(); err != nil || who.Node.ID != "us" ||
		who.RemoteAddr.String() != callerAddress.String() {
		t.Errorf("caller seen by the site = %+v, error %v; want node us with the relayed address", who, err)
	}

	const request = "the user's cookie"
	got := make([]byte, len(request))
	io.WriteString(c, request)
	if _, err := io.ReadFull(at, got); err != nil || string(got) != request {
		t.Fatalf("the site read %q, error %v; want the request", got, err)
	}
	if bytes.Contains(relay.seen.Bytes(), []byte(request)) {
		t.Error("the relay saw the request in plain text, want it encrypted")
	}

	relay.changes = true
	io.WriteString(c, request)
	if n, err := at.Read(got); err == nil {
		t.Errorf("the site accepted the modified request %q, want an error", got[:n])
	}
}

func TestBothEndsOfRelayedConnectionVerifyEachOther(t *testing.T) {
	t.Parallel()
	for name, tc := range map[string]struct {
		role        keyring.Role
		private     bool
		proto, node string
	}{
		"a caller that is no proxy":    {keyring.RoleAggregator, false, peer.ProtoProxy, "plant"},
		"a private caller":             {keyring.RoleProxy, true, peer.ProtoProxy, "plant"},
		"another protocol than taken":  {keyring.RoleProxy, false, peer.ProtoMesh, "plant"},
		"the relay leads to a sibling": {keyring.RoleProxy, false, peer.ProtoProxy, "plant-2"},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			s := newRelayFixture(t, keyring.RoleProxy)
			cert := s.node("us", tc.role)
			s.nodes["us"].Private = tc.private
			s.node("plant-2", keyring.RoleProxy)
			if c, err := s.call(s.dialer(cert), s.outside, tc.proto, tc.node); err == nil {
				waitForClose(t, c) // with TLS 1.3, a client sees the refusal only on its first read
			}
		})
	}

	s := newRelayFixture(t, keyring.RoleAggregator)
	if err := s.site.AdoptRelayed(s.inside, peer.ProtoProxy, nil, callerAddress); !fault.Is(err, fault.Denied) {
		t.Errorf("AdoptRelayed from a relay that is not a proxy: got error %v, want Denied", err)
	}
}

func TestPrivateProxyCannotRelay(t *testing.T) {
	t.Parallel()
	s := newRelayFixture(t, keyring.RoleProxy)
	s.nodes["relay"].Private = true
	s.publish()
	if err := s.site.AdoptRelayed(s.inside, peer.ProtoProxy, nil, callerAddress); !fault.Is(err, fault.Denied) {
		t.Errorf("AdoptRelayed from a private proxy: got error %v, want Denied", err)
	}
}

func TestSourceCIDRsApplyToRelayedCallers(t *testing.T) {
	t.Parallel()
	for from, admitted := range map[netip.AddrPort]bool{
		callerAddress: true, netip.MustParseAddrPort("198.51.100.7:4711"): false, {}: false,
	} {
		s := newRelayFixture(t, keyring.RoleProxy)
		us := s.dialer(s.node("us", keyring.RoleProxy))
		s.nodes["us"].BoundKey = "office"
		s.publish()

		if err := s.site.AdoptRelayed(s.inside, peer.ProtoMesh, nil, from); err != nil {
			t.Fatal(err)
		}
		c, err := us.DialOver(t.Context(), s.outside, peer.ProtoMesh, "plant")
		if err == nil {
			defer c.Close()
			err = checkEcho(c)
		}
		if (err == nil) != admitted {
			t.Errorf("caller at %s: got error %v, want admitted = %v", from, err, admitted)
		}
	}
}

// The relay does nothing in this test, so each end must close the connection by itself.
func TestRevocationClosesRelayedConnection(t *testing.T) {
	t.Parallel()
	for _, revoked := range []string{"us", "relay", "plant"} {
		t.Run(revoked, func(t *testing.T) {
			t.Parallel()
			s := newRelayFixture(t, keyring.RoleProxy)
			us := s.dialer(s.node("us", keyring.RoleProxy))
			c, err := s.call(us, s.outside, peer.ProtoProxy, "plant")
			if err != nil {
				t.Fatal(err)
			}
			at, err := s.served.Accept()
			if err != nil {
				t.Fatal(err)
			}

			s.setState(revoked, keyring.NodeRevoked)
			map[string]func(){"us": s.site.Recheck, "relay": s.siteDialer.Recheck, "plant": us.Recheck}[revoked]()
			waitForClose(t, c)
			waitForClose(t, at)
		})
	}
}
