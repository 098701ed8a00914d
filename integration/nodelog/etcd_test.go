package nodelog_test

import (
	"testing"

	"github.com/iapmesh/iapmesh/node"
	"github.com/iapmesh/iapmesh/testkit/etcdtest"
	"github.com/iapmesh/iapmesh/testkit/nodetest"
	"github.com/iapmesh/iapmesh/testkit/tier"
)

func TestLeadershipAndQuorumAreLoggedWithEtcd(t *testing.T) {
	t.Parallel()
	tier.Long(t)

	dir, address := t.TempDir(), nodetest.Addresses(t)()
	stopEtcd := etcdtest.Start(t, etcdtest.Config{Dir: dir, Address: address}).Stop
	log := &meshLog{T: t}
	mesh := nodetest.StartWith(log, func(c *node.Config) {
		c.Store = node.Store{Engine: "etcd", Endpoints: []string{"http://" + address}}
	}, "eu", "us")
	log.awaitLeader(0, mesh)

	before := len(log.all())
	mesh.Eventually("leadership is transferred", func() bool {
		_, err := mesh.TryTransferLeadership("")
		return err == nil
	})
	log.awaitLeader(before, mesh)
	if log.has(before, "level=WARN", `error="this node is no longer the leader"`) {
		t.Error("the leadership transfer logged a \"no longer the leader\" warning, want none")
	}

	before = len(log.all())
	stopEtcd()
	log.await(before, noQuorum, "node=eu-1")
	log.await(before, noQuorum, "node=us-1")

	etcdtest.Start(t, etcdtest.Config{Dir: dir, Address: address})
	log.await(before, restored, "node=eu-1")
	log.await(before, restored, "node=us-1")
	for _, r := range mesh.Regions() {
		r.Stop() // stop the nodes first, because etcd waits for its clients when it closes
	}
}
