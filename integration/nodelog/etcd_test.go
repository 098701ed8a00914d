package nodelog_test

import (
	"net/url"
	"sync"
	"testing"

	"go.etcd.io/etcd/server/v3/embed"
	"go.uber.org/zap"

	"github.com/iapmesh/iapmesh/node"
	"github.com/iapmesh/iapmesh/testkit/must"
	"github.com/iapmesh/iapmesh/testkit/nodetest"
	"github.com/iapmesh/iapmesh/testkit/tier"
)

func TestLeadershipAndQuorumAreLoggedWithEtcd(t *testing.T) {
	t.Parallel()
	tier.Long(t)

	dir, address := t.TempDir(), nodetest.Addresses(t)()
	stopEtcd := startEtcd(t, dir, address)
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

	startEtcd(t, dir, address)
	log.await(before, restored, "node=eu-1")
	log.await(before, restored, "node=us-1")
	for _, r := range mesh.Regions() {
		r.Stop() // stop the nodes first, because etcd waits for its clients when it closes
	}
}

// startEtcd runs a single-member etcd cluster until stop is called or the test ends.
func startEtcd(t *testing.T, dir, address string) (stop func()) {
	clients, peers := []url.URL{{Scheme: "http", Host: address}}, []url.URL{{Scheme: "http", Host: "127.0.0.1:0"}}
	config := embed.NewConfig()
	config.Dir, config.UnsafeNoFsync = dir, true
	config.ListenClientUrls, config.AdvertiseClientUrls = clients, clients
	config.ListenPeerUrls, config.AdvertisePeerUrls = peers, peers
	config.InitialCluster = config.InitialClusterFromName(config.Name)
	config.ZapLoggerBuilder = embed.NewZapLoggerBuilder(zap.NewNop())

	server := must.Get(embed.StartEtcd(config))
	stop = sync.OnceFunc(server.Close)
	t.Cleanup(stop)
	<-server.Server.ReadyNotify()
	return stop
}
