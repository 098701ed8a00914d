package node_test

import (
	"net/http"
	"strings"
	"testing"

	"github.com/iapmesh/iapmesh/testkit/nodetest"
	"github.com/iapmesh/iapmesh/testkit/tier"
)

func restartAtRevision(r *nodetest.Region, revision string) {
	r.Stop()
	r.SetRolloutRevision(revision)
	r.Start()
}

// awaitGated waits until the rollout gate is the node's only reason to be unready, and mentions cause.
func awaitGated(t *testing.T, mesh *nodetest.Mesh, r *nodetest.Region, cause string) {
	t.Helper()
	mesh.Eventually(r.Name+" is unready: "+cause, func() bool {
		status, body := r.Health()
		if status == http.StatusOK {
			t.Fatalf("%s is ready, want it to wait because %q", r.Name, cause)
		}
		return strings.Contains(body, `"reasons":["rollout revision `) && strings.Contains(body, cause)
	})
}

func TestUpdatedNodeIsNotReadyUntilItCatchesUpWithLeader(t *testing.T) {
	t.Parallel()
	tier.Long(t)
	const noLeader = "has not caught up with a leader"
	mesh := nodetest.Start(t, "eu-west")
	proxy := mesh.AddNode("edge", "proxy")
	restartAtRevision(proxy, "a")
	proxy.AwaitReady()

	// A restart does not open the gate.
	mesh.Cut("edge")
	for range 2 {
		restartAtRevision(proxy, "b")
		awaitGated(t, mesh, proxy, noLeader)
	}

	// The node needs no leader with the revision that last reached the mesh, or without a revision.
	for _, revision := range []string{"a", "", "a"} {
		restartAtRevision(proxy, revision)
		proxy.AwaitReady()
	}

	restartAtRevision(proxy, "b")
	awaitGated(t, mesh, proxy, noLeader)
	mesh.Heal("edge")
	proxy.AwaitReady()

	// Once a rollout has succeeded, rolling it back must pass the gate like any other rollout.
	mesh.Cut("edge")
	restartAtRevision(proxy, "b")
	proxy.AwaitReady()
	restartAtRevision(proxy, "a")
	awaitGated(t, mesh, proxy, noLeader)
}

func TestUpdatedControlNodeIsNotReadyUntilPeersCanConnectToIt(t *testing.T) {
	t.Parallel()
	tier.Long(t)
	mesh := nodetest.Start(t, "eu-west", "us-east", "ap-south")
	var followers []*nodetest.Region
	for _, r := range mesh.Regions() {
		if r != mesh.Leader() {
			followers = append(followers, r)
		}
	}
	updated, other := followers[0], followers[1]

	mesh.BlockInbound(updated.Name, false)
	restartAtRevision(updated, "a")
	cause := "cannot connect to it at " + updated.API() + ". Check its DNS record"
	awaitGated(t, mesh, updated, cause)

	// A node that has missed a commit cannot catch up either, which must not hide the cause.
	mesh.AddNode("edge", "proxy")
	restartAtRevision(updated, "a")
	mesh.Eventually("the node that is behind names the cause", func() bool {
		_, body := updated.Health()
		return strings.Contains(body, cause)
	})

	// One peer that cannot connect does not hold up the rollout, which may be about to repair that peer.
	heal := mesh.CutLink(other.Name, updated.Name)
	defer heal()
	mesh.Heal(updated.Name)
	updated.AwaitReady()
}

func TestRolloutWaitsUntilNewNameResolves(t *testing.T) {
	t.Parallel()
	tier.Long(t)
	mesh := nodetest.Start(t, "eu-west")
	proxy := mesh.AddNode("edge", "proxy")
	restartAs := func(revision, address string) {
		proxy.Stop()
		proxy.Advertise(address)
		proxy.SetRolloutRevision(revision)
		proxy.Start()
	}

	// Go rejects .onion names without a DNS query. The first name may get its record later.
	restartAs("a", "first.onion:7443")
	proxy.AwaitReady()

	restartAs("b", "typo.onion:7443")
	awaitGated(t, mesh, proxy, "typo.onion does not resolve")

	restartAs("c", "localhost:7443")
	proxy.AwaitReady()
}

func TestSingleControlNodeBecomesReadyDuringRollout(t *testing.T) {
	t.Parallel()
	tier.Long(t)
	mesh := nodetest.Start(t, "eu-west")

	restartAtRevision(mesh.In("eu-west"), "a")

	mesh.In("eu-west").AwaitReady()
}
