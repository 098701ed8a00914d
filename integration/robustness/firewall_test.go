package robustness_test

import (
	"fmt"
	"slices"
	"testing"

	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
	"github.com/iapmesh/iapmesh/testkit/tier"
)

// firewallLeader creates a one-way partition by blocking "all" or only "new" connections to the leader.
// Another control node must take over, and revoke a user on all other nodes. Then the partition heals.
//
// A failover needs up to 20 seconds, so the step applies only once in a sequence.
func (c *cluster) firewallLeader(args []string) error {
	if c.firewalled || len(c.reachableControls()) < 3 {
		return errNotApplicable
	}
	old := c.replaceableLeader()
	if old == nil {
		return errNotApplicable
	}

	c.firewalled = true
	c.mesh.BlockInbound(old.Name, args[0] == "new")
	old.cut = true // the model no longer expects changes to reach it
	defer c.setCut(old, false)

	c.eventually("liveness", func() error {
		status := c.status()
		replaced := slices.ContainsFunc(status.Nodes, func(n *iapmeshv1.NodeStatus) bool {
			return n.Leader && n.Node.Id != old.id()
		})
		named := slices.ContainsFunc(status.Warnings, func(w *iapmeshv1.Warning) bool {
			return w.Kind == iapmeshv1.WarningKind_WARNING_KIND_NODE_UNREACHED && w.Subject == old.id()
		})

		switch {
		case !replaced:
			return fmt.Errorf("no control node takes over from %s, which is unreachable", old.nodeName())
		case !named && old.etcd != nil: // Raft's warning takes 15 seconds, and is tested in package node
			return fmt.Errorf("the status does not say that %s is unreachable", old.nodeName())
		}
		return nil
	})

	c.must(c.revokeUser(args[1:]))
	return nil
}

// replaceableLeader returns the leader if all control nodes take part in elections, and otherwise nil.
func (c *cluster) replaceableLeader() (leader *machine) {
	nodes := c.status().Nodes
	for _, m := range c.controls {
		i := slices.IndexFunc(nodes, func(n *iapmeshv1.NodeStatus) bool { return n.Node.Id == m.id() })
		if i < 0 || m.etcd == nil && !nodes[i].Voter {
			return nil
		}
		if nodes[i].Leader {
			leader = m
		}
	}
	return leader
}

func TestLeaderFailsOverDuringOneWayPartition(t *testing.T) {
	t.Parallel()
	tier.LongWithoutRace(t)

	for _, engine := range []string{"raft", "etcd"} {
		t.Run(engine, func(t *testing.T) {
			t.Parallel()
			s := parseSequence(t, engine+" 3; sign-in p1 b1 ana; firewall-leader all ana")

			got := playAndKeepLogs(t, s, *logsFlag, "firewall")

			if got.failure != "" || len(got.played.steps) != len(s.steps) {
				t.Errorf("a step failed or was skipped: %s", got.report())
			}
		})
	}
}
