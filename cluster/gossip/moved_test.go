package gossip_test

import (
	"context"
	"net"
	"sync/atomic"
	"testing"

	"github.com/iapmesh/iapmesh/cluster/gossip"
	"github.com/iapmesh/iapmesh/testkit/loopback"
	"github.com/iapmesh/iapmesh/testkit/waittest"
)

// If the DNS name that a running node advertises resolves to a new address, the other members must switch
// to that address.
func TestAdvertisedNameIsResolvedAgainAfterAddressChange(t *testing.T) {
	t.Parallel()
	loopback.Require(t, "127.0.0.2")
	cluster := newTestCluster(t)
	var at atomic.Value
	at.Store("127.0.0.1")
	a := cluster.start("a", "r1", nil)

	everywhere, packets, err := gossip.Listen("0.0.0.0:0")
	if err != nil {
		t.Fatal(err)
	}
	_, port, _ := net.SplitHostPort(everywhere.Addr().String())
	b := cluster.start("b", "r1", func(c *gossip.Config) {
		c.Listener.Close()
		c.PacketConn.Close()
		c.Listener, c.PacketConn, c.Advertise = everywhere, packets, "b.mesh.test:"+port
		c.LookupHost = func(context.Context, string) ([]string, error) { return []string{at.Load().(string)}, nil }
	})

	for _, ip := range []string{"127.0.0.1", "127.0.0.2", "127.0.0.1"} {
		at.Store(ip)
		waittest.Eventually(t, "b at "+ip, func() bool {
			members := a.Members()
			return len(members) == 2 && members[1].Alive && members[1].Addr.String() == ip+":"+port
		})
		b.waitForMembers(t, "region/a alive", "region/b alive")
	}
}
