package gossip_test

import (
	"net"
	"slices"
	"testing"

	"github.com/iapmesh/iapmesh/cluster/gossip"
	"github.com/iapmesh/iapmesh/testkit/must"
	"github.com/iapmesh/iapmesh/testkit/waittest"
)

// lossyConn drops every outgoing packet.
type lossyConn struct{ net.PacketConn }

func (lossyConn) WriteTo(b []byte, _ net.Addr) (int, error) { return len(b), nil }

func TestBroadcastSurvivesLostPackets(t *testing.T) {
	t.Parallel()
	cluster := newTestCluster(t)
	a := cluster.start("a", "r1", func(c *gossip.Config) { c.PacketConn = lossyConn{c.PacketConn} })
	must.Do(t, a.Broadcast([]byte("deny ana")))

	b := cluster.start("b", "r1", nil)
	waittest.Eventually(t, "node b has received the message", func() bool { return slices.Contains(b.received(), "deny ana") })
}
