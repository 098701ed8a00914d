package gossip_test

import (
	"context"
	"fmt"
	"slices"
	"sync"
	"testing"
	"time"

	"github.com/iapmesh/iapmesh/cluster/gossip"
)

// checkStayAlive fails the test if n ever considers one of the given members to be anything but alive.
func (n *node) checkStayAlive(t *testing.T, alive ...string) {
	t.Helper()
	ctx, stop := context.WithCancel(context.Background())
	var watching sync.WaitGroup
	watching.Go(func() {
		tick := time.NewTicker(time.Millisecond)
		defer tick.Stop()
		for {
			for _, m := range n.Members() {
				if !m.Alive && slices.Contains(alive, m.NodeID) {
					t.Errorf("node %s considers node %s to be %s, want alive", n.id, m.NodeID, m.State())
				}
			}
			select {
			case <-tick.C:
			case <-ctx.Done():
				return
			}
		}
	})

	t.Cleanup(func() {
		stop()
		watching.Wait()
	})
}

// A node is revoked while a key rotation is in progress, so the keyring briefly holds three keys. At every
// step, the remaining nodes must be able to exchange messages, even if only one of them has applied the
// step. At the end, no node accepts the revoked node's keys.
func TestMembershipSurvivesStagedKeyRotation(t *testing.T) {
	t.Parallel()
	cluster := newTestCluster(t)
	// A long probe interval keeps a brief pause of the machine from marking members as dead.
	slowProbes := func(c *gossip.Config) { c.ProbeInterval = 2 * time.Second }
	a, b, x := cluster.start("a", "r1", slowProbes), cluster.start("b", "r1", slowProbes), cluster.start("x", "r1", slowProbes)
	a.waitForMembers(t, "region/a alive", "region/b alive", "region/x alive")
	b.waitForMembers(t, "region/a alive", "region/b alive", "region/x alive")
	a.checkStayAlive(t, "a", "b")
	b.checkStayAlive(t, "a", "b")

	sent := 0
	exchangeMessages := func() {
		t.Helper()
		for _, pair := range [][2]*node{{a, b}, {b, a}} {
			sent++
			pair[0].broadcastUntilReceived(t, fmt.Sprintf("message %d", sent), pair[1])
		}
	}

	first, second, third := cluster.key, newKey(), newKey()
	for step, ring := range [][][]byte{
		{first, second}, {second, first}, // a rotation that x still takes part in
		{second, first, third}, {third, second, first}, {third}, // the rotation after x is revoked
	} {
		for _, n := range []*node{a, b} {
			if err := n.SetKeys(ring); err != nil {
				t.Fatal(err)
			}
			exchangeMessages()
		}
		if step < 2 {
			if err := x.SetKeys(ring); err != nil {
				t.Fatal(err)
			}
			exchangeMessages()
		}
	}

	heard := len(a.received())
	if err := x.Broadcast([]byte("from beyond")); err != nil {
		t.Fatal(err)
	}
	a.waitForMembers(t, "region/a alive", "region/b alive", "region/x gone")
	exchangeMessages()
	for _, n := range []*node{a, b} {
		if slices.Contains(n.received()[heard:], "from beyond") {
			t.Errorf("node %s received a message from the revoked node, want it rejected", n.id)
		}
	}
}
