package integration_test

import (
	"net/http"
	"strings"
	"testing"

	"github.com/iapmesh/iapmesh/testkit/nodetest"
	"github.com/iapmesh/iapmesh/testkit/tier"
)

// awaitAdvertisedAddresses waits until every node's record has the addresses that the node advertises, and
// every node is a live voter that the leader can reach.
func awaitAdvertisedAddresses(mesh *nodetest.Mesh) {
	mesh.Eventually("every node is a reachable voter at its advertised address", func() bool {
		status, err := mesh.TryStatus()
		if err != nil {
			return false
		}
		for _, n := range status.Nodes {
			c := mesh.In(n.Node.Region).Config()
			want := c.Listen.Mesh
			if c.Advertise.Mesh != "" {
				want = c.Advertise.Mesh
			}
			if n.Node.Addresses.Mesh != want || n.Node.Addresses.Gossip != c.Listen.Gossip || !n.Voter || !n.Live ||
				n.Unreached {
				return false
			}
		}
		return true
	})
}

// A control node that restarts with a new address must keep its vote. The same holds when all three control
// nodes change their addresses at once.
func TestVoterKeepsVoteAfterAddressChange(t *testing.T) {
	t.Parallel()
	tier.LongWithoutRace(t) // a control node changes its address; see nodetest.RaceDetector

	mesh := nodetest.Start(t, "eu-west", "us-east", "ap-south")
	ana := mesh.In("eu-west").SignIn("ana@example.com")
	all := mesh.Regions()
	moved, other := all[1], all[2]

	moved.Stop()
	moved.Move()
	moved.Start()
	awaitAdvertisedAddresses(mesh)

	other.Stop()
	mesh.IssueKey("by-its-vote", nil)

	// All nodes move. Two of them have the third node's new address in join.addresses, and the third knows no
	// address at all.
	for _, r := range all {
		r.Stop()
		r.Move()
	}
	for _, r := range all {
		r.JoinAddresses(nil)
		if r != other { // the third node lacks the last commits, so it cannot become the leader
			r.JoinAddresses(other)
		}
		r.Start()
	}
	awaitAdvertisedAddresses(mesh)
	moved.Serves(ana, http.StatusOK)

	// All nodes advertise DNS names instead, and move again. No node.yaml has the address of another node.
	for _, r := range all {
		r.Stop()
		r.JoinAddresses(nil)
		r.Advertise(r.Name + ".mesh.test:7443")
		r.Start()
	}
	awaitAdvertisedAddresses(mesh)

	for _, r := range all {
		r.Stop()
		r.Move()
	}
	for _, r := range all {
		r.Start()
	}
	awaitAdvertisedAddresses(mesh)

	mesh.Revoke(ana)
	moved.EventuallyRefuses(ana)
}

// A control node that can call the leader but cannot be reached itself is useless to the mesh, so it must
// report that it is not ready.
func TestUnreachableControlNodeIsNotReady(t *testing.T) {
	t.Parallel()
	tier.LongWithoutRace(t) // a control node changes its address; see nodetest.RaceDetector

	mesh := nodetest.Start(t, "eu-west", "us-east", "ap-south")
	r := mesh.In("us-east")

	r.Stop()
	r.Move()
	r.AdvertiseUnusedAddress()
	r.Start()

	mesh.Eventually("/readyz reports that the node cannot be reached", func() bool {
		status, body := r.Health()
		return status == http.StatusServiceUnavailable && strings.Contains(body, "check advertise.mesh")
	})

	r.Stop()
	r.Advertise("us-east.mesh.test:7443")
	r.Start()
	r.AwaitReady()
}
