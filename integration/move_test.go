package integration_test

import (
	"net/http"
	"strings"
	"testing"

	"github.com/iapmesh/iapmesh/internal/testkit/tier"
	"github.com/iapmesh/iapmesh/node/nodetest"
)

// follows waits until the records of all nodes have the addresses that the nodes advertise, and the leader
// reaches all.
func follows(mesh *nodetest.Mesh) {
	mesh.Eventually("the records follow", func() bool {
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

// A control node comes back with another address: from then on its vote counts as before. Then all three do.
func TestControlNodesThatMoveVoteOn(t *testing.T) {
	t.Parallel()
	tier.LongWithoutRace(t) // a control node gets another address: see nodetest.RaceDetector

	mesh := nodetest.Start(t, "eu-west", "us-east", "ap-south")
	ana := mesh.In("eu-west").SignIn("ana@example.com")
	all := mesh.Regions()
	moved, other := all[1], all[2]

	moved.Stop()
	moved.Move()
	moved.Start()
	follows(mesh)

	other.Stop()
	mesh.IssueKey("by-its-vote", nil)

	// All move: each knows by its join.addresses where one is, and that one knows nothing.
	for _, r := range all {
		r.Stop()
		r.Move()
	}
	for _, r := range all {
		r.JoinAddresses(nil)
		if r != other { // which lacks the last commits, and so cannot lead
			r.JoinAddresses(other)
		}
		r.Start()
	}
	follows(mesh)
	moved.Serves(ana, http.StatusOK)

	// All advertise names instead, and move again: nobody's node.yaml says where anybody is.
	for _, r := range all {
		r.Stop()
		r.JoinAddresses(nil)
		r.Advertise(r.Name + ".mesh.test:7443")
		r.Start()
	}
	follows(mesh)

	for _, r := range all {
		r.Stop()
		r.Move()
	}
	for _, r := range all {
		r.Start()
	}
	follows(mesh)

	mesh.Revoke(ana)
	moved.EventuallyRefuses(ana)
}

// A control node that speaks to the leader and cannot be reached is of no use to the mesh, and says so.
func TestAControlNodeOutOfReachIsNotReady(t *testing.T) {
	t.Parallel()
	tier.LongWithoutRace(t) // a control node gets another address: see nodetest.RaceDetector

	mesh := nodetest.Start(t, "eu-west", "us-east", "ap-south")
	r := mesh.In("us-east")

	r.Stop()
	r.Move()
	r.AdvertiseUnusedAddress()
	r.Start()

	mesh.Eventually("it says that it cannot be reached", func() bool {
		status, body := r.Health()
		return status == http.StatusServiceUnavailable && strings.Contains(body, "check advertise.mesh")
	})

	r.Stop()
	r.Advertise("us-east.mesh.test:7443")
	r.Start()
	r.AwaitReady()
}
