package core_test

import (
	"net/http"
	"testing"

	"github.com/iapmesh/iapmesh/testkit/nodetest"
)

func TestRevocationReachesPartitionedRegionAfterHeal(t *testing.T) {
	t.Parallel()
	mesh := nodetest.Start(t, "eu-west", "us-east", "ap-south")

	ana := mesh.In("eu-west").SignIn("ana@example.com")
	partitioned := mesh.Follower()

	mesh.Cut(partitioned.Name)
	mesh.OutlastSilence()
	mesh.Revoke(ana)
	partitioned.Serves(ana, http.StatusOK) // the partitioned region has not received the revocation

	mesh.Heal(partitioned.Name)
	mesh.Leader().EventuallyRefuses(ana)
	partitioned.EventuallyRefuses(ana)
}

func TestPartitionedNodeRefusesRequestsAfterRouteMaxStaleness(t *testing.T) {
	t.Parallel()
	mesh := nodetest.Start(t, "eu-west", "us-east", "ap-south")
	partitioned := mesh.Follower()
	bob := partitioned.SignInAt("bob@example.com", nodetest.FinanceHost)

	mesh.Cut(partitioned.Name)
	mesh.Eventually("billing, whose max_staleness is 3s, is refused", func() bool {
		return bob.Get(partitioned, nodetest.FinanceHost, "/").Header.Get("X-Iapmesh-Response") == "stale"
	})

	mesh.Heal(partitioned.Name)
	mesh.Eventually("billing is served again", func() bool {
		return bob.Get(partitioned, nodetest.FinanceHost, "/").StatusCode == http.StatusOK
	})
}

func TestProxyServesWhileControlPlaneIsDownEvenAfterRestart(t *testing.T) {
	t.Parallel()
	mesh := nodetest.Start(t, "eu-west")
	edge := mesh.AddNode("edge", "proxy")
	ana := mesh.In("eu-west").SignIn("ana@example.com")
	edge.EventuallyServes(ana)

	mesh.In("eu-west").Stop()
	edge.Serves(ana, http.StatusOK)

	edge.Stop()
	edge.Start()
	edge.AwaitReady()
	edge.Serves(ana, http.StatusOK)
}
