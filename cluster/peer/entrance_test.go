package peer_test

import (
	"context"
	"net"
	"testing"

	"github.com/iapmesh/iapmesh/cluster/peer"
	"github.com/iapmesh/iapmesh/keyring"
)

func TestTunneledConnectionsDoNotEvictDirectConnections(t *testing.T) {
	t.Parallel()
	m := newMesh(t)
	p := m.port(m.node("ctl", keyring.RoleControl), func(c *peer.Config) { c.MaxAnonymous = 1 },
		map[string]peer.Policy{peer.ProtoJoin: peer.Nobody})

	via := func(ctx context.Context, _ peer.Destination) (net.Conn, error) {
		l, err := net.Listen("tcp", "127.0.0.1:0")
		if err != nil {
			return nil, err
		}
		go func() {
			defer l.Close()
			if c, err := l.Accept(); err == nil {
				p.ServeEntered(t.Context(), c)
			}
		}()
		return net.Dial("tcp", l.Addr().String())
	}

	var conns []*peer.Conn
	for _, via := range []peer.Via{nil, via, via} {
		c, err := peer.Pinned{Pin: m.pin(), Via: via}.Dial(t.Context(), p.addr)
		if err != nil || checkEcho(c) != nil {
			t.Fatalf("dial or echo failed: %v", err)
		}
		defer c.Close()
		conns = append(conns, c)
	}

	waitForClose(t, conns[1])
	if err := checkEcho(conns[0]); err != nil {
		t.Errorf("the direct connection failed, want it not evicted by entrance connections: %v", err)
	}
}
