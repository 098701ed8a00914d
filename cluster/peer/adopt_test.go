package peer_test

import (
	"io"
	"testing"

	"github.com/iapmesh/iapmesh/cluster/peer"
	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/keyring"
)

func TestReverseConnectionIsVerifiedOnBothSides(t *testing.T) {
	t.Parallel()
	m := newMesh(t)
	cert := m.node("plant", keyring.RoleProxy)
	m.nodes["plant"].Addresses.DialOut = true
	plant, dialer := m.port(cert, nil, map[string]peer.Policy{peer.ProtoProxy: peer.Proxy}), m.dialer(cert)

	// connect returns both ends of a connection from the dial-out proxy "plant" to a new node.
	connect := func(id string, role keyring.Role) (inside, outside *peer.Conn, _ *port) {
		t.Helper()
		other := m.port(m.node(id, role), nil, nil)
		l, err := other.Listen(peer.ProtoReverse, peer.DialOut)
		if err != nil {
			t.Fatal(err)
		}
		if inside, err = dialer.Dial(t.Context(), peer.ProtoReverse, id, other.addr); err != nil {
			t.Fatal(err)
		}
		c, err := l.Accept()
		if err != nil {
			t.Fatal(err)
		}
		t.Cleanup(func() { inside.Close(); c.Close() })
		return inside, c.(*peer.Conn), other
	}

	inside, _, _ := connect("control", keyring.RoleControl)
	if err := plant.Adopt(inside, peer.ProtoProxy, nil); !fault.Is(err, fault.Denied) {
		t.Errorf("Adopt for requests from a node that is not a proxy: got error %v, want Denied", err)
	}
	if err := plant.Adopt(inside, peer.ProtoMesh, nil); !fault.Is(err, fault.Unavailable) {
		t.Errorf("Adopt for a protocol without a listener: got error %v, want Unavailable", err)
	}

	inside, outside, eu := connect("eu", keyring.RoleProxy)
	if err := plant.Adopt(inside, peer.ProtoProxy, []byte("y")); err != nil {
		t.Fatal(err)
	}
	greeting := make([]byte, 1)
	if _, err := io.ReadFull(outside, greeting); err != nil || greeting[0] != 'y' || checkEcho(outside) != nil {
		t.Fatalf("greeting = %q, error %v; want \"y\" and a working echo on the adopted connection", greeting, err)
	}

	c, err := m.dialer(m.node("us", keyring.RoleProxy)).Dial(t.Context(), peer.ProtoReverse, "eu", eu.addr)
	if err == nil { // a proxy that is not a dial-out node sees the refusal only when it reads
		waitForClose(t, c)
		c.Close()
	}

	m.setState("eu", keyring.NodeRevoked)
	dialer.Recheck()
	waitForClose(t, outside)

	inside, _, ap := connect("ap", keyring.RoleProxy)
	m.setState("plant", keyring.NodeRevoked)
	ap.Recheck()
	waitForClose(t, inside)
}
