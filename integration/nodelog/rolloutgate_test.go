package nodelog_test

import (
	"fmt"
	"strings"
	"testing"
	"time"

	"github.com/iapmesh/iapmesh/node"
	"github.com/iapmesh/iapmesh/testkit/etcdtest"
	"github.com/iapmesh/iapmesh/testkit/nodetest"
	"github.com/iapmesh/iapmesh/testkit/tier"
)

// With etcd, a control node keeps its state up to date even if no other node can connect to it. The stalled
// rollout must still be logged.
func TestStalledRolloutIsLoggedWithEtcd(t *testing.T) {
	t.Parallel()
	tier.Long(t)

	address := nodetest.Addresses(t)()
	etcdtest.Start(t, etcdtest.Config{Address: address})
	log := &meshLog{T: t}
	mesh := nodetest.StartWith(log, func(c *node.Config) {
		c.Store = node.Store{Engine: "etcd", Endpoints: []string{"http://" + address}}
	}, "eu", "us")

	updated := mesh.In("us")
	updated.Stop()
	mesh.BlockInbound("us", false)
	updated.SetRolloutRevision("mesh-7d9c")
	updated.Start()

	reason := "this control node can reach the leader, but eu-1 cannot connect to it at " + updated.API() +
		". Check its DNS record and its inbound network access"
	mesh.Eventually("/readyz reports why the node is not ready", func() bool {
		return strings.Contains(updated.Unready(), reason)
	})
	mesh.Drift(time.Minute)
	log.await(0, "level=WARN", "node=us-1", "rollout_revision=mesh-7d9c", fmt.Sprintf("reason=%q", reason))

	mesh.Heal("us")
	updated.AwaitReady()
	log.await(0, `msg="this node has contacted the mesh with its new rollout revision"`, "node=us-1")
}
