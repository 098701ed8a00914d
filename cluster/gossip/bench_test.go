package gossip_test

import (
	"fmt"
	"testing"
	"time"

	"github.com/iapmesh/iapmesh/cluster/gossip"
)

// BenchmarkBroadcastAcrossRegions measures the time that a message takes from an ordinary node in one
// region to an ordinary node in another, through both control nodes. It uses the production intervals, on
// loopback.
func BenchmarkBroadcastAcrossRegions(b *testing.B) {
	cluster := newTestCluster(b)
	arrived := make(chan string, 16)
	production := func(wan bool) func(*gossip.Config) {
		return func(c *gossip.Config) { c.WAN, c.ProbeInterval = wan, 0 }
	}

	a1 := cluster.start("a1", "r1", production(true))
	a2 := cluster.start("a2", "r1", production(false))
	b1 := cluster.start("b1", "r2", production(true))
	b2 := cluster.start("b2", "r2", func(c *gossip.Config) {
		c.ProbeInterval = 0
		c.Receive = func(msg []byte) bool {
			arrived <- string(msg)
			return true
		}
	})

	a1.waitForMembers(b, "region/a1 alive", "region/a2 alive", "wan/a1 alive", "wan/b1 alive")
	b1.waitForMembers(b, "region/b1 alive", "region/b2 alive", "wan/a1 alive", "wan/b1 alive")
	a2.waitForMembers(b, "region/a1 alive", "region/a2 alive")
	b2.waitForMembers(b, "region/b1 alive", "region/b2 alive")

	for i := 0; b.Loop(); i++ {
		msg := fmt.Sprintf("deny %d", i)
		if err := a2.Broadcast([]byte(msg)); err != nil {
			b.Fatal(err)
		}
		timeout := time.After(10 * time.Second)
		for got := ""; got != msg; {
			select {
			case got = <-arrived:
			case <-timeout:
				b.Fatal("the message did not arrive within 10s")
			}
		}
	}
}
