package integration_test

import (
	"context"
	"slices"
	"testing"

	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
	"github.com/iapmesh/iapmesh/testkit/nodetest"
)

// stopAndLeave stops a node and makes it leave the mesh.
func stopAndLeave(t *testing.T, r *nodetest.Region) {
	t.Helper()
	r.Stop()
	ctx, cancel := context.WithTimeout(t.Context(), nodetest.Patience)
	defer cancel()
	if err := r.Leave(ctx); err != nil {
		t.Fatal(err)
	}
}

// makeLeader transfers the leadership to r, and waits until r is the leader.
func makeLeader(mesh *nodetest.Mesh, r *nodetest.Region) {
	mesh.Eventually(r.Name+" leads", func() bool {
		if _, err := mesh.TryTransferLeadership(r.Config().Name); err != nil {
			return false
		}
		mesh.AwaitVoters() // while two nodes vote, a busy machine may elect the other one again
		return mesh.Leader() == r
	})
}

// startShrunkMesh starts three control nodes and makes one of them leave. Of the remaining two, only one
// votes; the other, which is also the aggregator, follows it.
func startShrunkMesh(t *testing.T) (mesh *nodetest.Mesh, voter, follower *nodetest.Region) {
	t.Helper()
	mesh = nodetest.Start(t, "eu-west", "us-east", "ap-south")
	makeLeader(mesh, mesh.In("us-east"))
	stopAndLeave(t, mesh.In("us-east"))
	mesh.AwaitVoters()
	makeLeader(mesh, mesh.In("ap-south"))
	return mesh, mesh.In("ap-south"), mesh.In("eu-west")
}

func TestControlPlaneShrinksToOneNodeAndGrowsBack(t *testing.T) {
	t.Parallel()
	mesh, voter, last := startShrunkMesh(t)
	makeLeader(mesh, last)
	stopAndLeave(t, voter)

	last.Stop()
	last.Start()
	mesh.IssueKey("by-one-vote", nil)

	for _, name := range []string{"second", "third"} {
		mesh.AddNodeBy(last, name, "control")
	}
	mesh.AwaitVoters()
	last.Stop()
	mesh.IssueKey("by-the-new-votes", nil)
}

func TestRecoverFromNonVotingControlNode(t *testing.T) {
	t.Parallel()
	mesh, voter, survivor := startShrunkMesh(t)
	bob := survivor.SignIn("bob@example.com")
	mesh.Block(bob.Subject)
	survivor.EventuallyRefuses(bob)

	voter.Stop()
	survivor.Stop()
	if _, err := survivor.Recover(); err != nil {
		t.Fatal(err)
	}
	survivor.Start()
	mesh.Confirm()

	if !slices.ContainsFunc(mesh.Revocations(), func(r *iapmeshv1.RevocationStatus) bool {
		return r.Revocation.Value == bob.Subject
	}) {
		t.Error("Bob's block is missing after the recovery, want it kept")
	}
}
