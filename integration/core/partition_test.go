package core_test

import (
	"net/http"
	"testing"

	"github.com/iapmesh/iapmesh/node/nodetest"
)

func TestARevocationReachesACutOffRegionWhenItHeals(t *testing.T) {
	t.Parallel()
	mesh := nodetest.Start(t, "eu-west", "us-east", "ap-south")

	ana := mesh.In("eu-west").SignIn("ana@example.com")
	away := mesh.Follower()

	mesh.Cut(away.Name)
	mesh.OutlastSilence()
	mesh.Revoke(ana)
	away.Serves(ana, http.StatusOK) // the partitioned region has not received the revocation

	mesh.Heal(away.Name)
	mesh.Leader().EventuallyRefuses(ana)
	away.EventuallyRefuses(ana)
}

func TestStaleViewDeniesIfRouteRequiresFreshness(t *testing.T) {
	t.Parallel()
	mesh := nodetest.Start(t, "eu-west", "us-east", "ap-south")
	away := mesh.Follower()
	bob := away.SignInAt("bob@example.com", nodetest.FinanceHost)

	mesh.Cut(away.Name)
	mesh.Eventually("billing, whose max_staleness is 3s, is refused", func() bool {
		return bob.Get(away, nodetest.FinanceHost, "/").Header.Get("X-Iapmesh-Response") == "stale"
	})

	mesh.Heal(away.Name)
	mesh.Eventually("billing is served again", func() bool {
		return bob.Get(away, nodetest.FinanceHost, "/").StatusCode == http.StatusOK
	})
}

func TestFollowerServesWithoutControlNodesAcrossRestart(t *testing.T) {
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
