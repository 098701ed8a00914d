package peer_test

import (
	"testing"

	"github.com/iapmesh/iapmesh/cluster/peer"
	"github.com/iapmesh/iapmesh/keyring"
)

// BenchmarkPeer measures the per-call cost of identifying the caller against the current view.
func BenchmarkPeer(b *testing.B) {
	m := newMesh(b)
	server := m.port(m.node("c1", keyring.RoleControl), nil, allProtos)
	c, err := m.dialer(m.node("n1", keyring.RoleProxy)).Dial(b.Context(), peer.ProtoMesh, "c1", server.addr)
	if err != nil {
		b.Fatal(err)
	}
	defer c.Close()
	accepted := <-server.accepted

	b.ReportAllocs()
	for b.Loop() {
		if _, err := accepted.Peer(); err != nil {
			b.Fatal(err)
		}
	}
}

// BenchmarkDial measures a whole connection: TCP, mutual TLS 1.3, the lookup of both nodes' records, and
// one echo.
func BenchmarkDial(b *testing.B) {
	m := newMesh(b)
	server := m.port(m.node("c1", keyring.RoleControl), nil, allProtos)
	go func() {
		for range server.accepted {
		}
	}()

	d := m.dialer(m.node("n1", keyring.RoleProxy))
	for b.Loop() {
		c, err := d.Dial(b.Context(), peer.ProtoMesh, "c1", server.addr)
		if err != nil {
			b.Fatal(err)
		}
		if err := checkEcho(c); err != nil {
			b.Fatal(err)
		}
		c.Close()
	}
}
