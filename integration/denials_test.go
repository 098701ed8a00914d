package integration_test

import (
	"errors"
	"net/http"
	"strings"
	"testing"

	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node/membership"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
	"github.com/iapmesh/iapmesh/testkit/nodetest"
)

func TestSignedDenialRevokesUserAndNodeWithoutLeader(t *testing.T) {
	t.Parallel()
	mesh := nodetest.Start(t, "eu-west", "us-east", "ap-south")
	edge := mesh.AddNodeWith("edge", nodetest.NodeOptions{Region: "ap-south"})
	ana, bob := mesh.In("eu-west").SignIn("ana@example.com"), mesh.In("eu-west").SignIn("bob@example.com")
	edge.EventuallyServes(ana)
	all := mesh.Regions()

	stolen := mesh.AddNodeWith("stolen", nodetest.NodeOptions{Region: "ap-south"})
	stolenID := stolen.NodeID()
	stolen.EventuallyServes(bob)

	for _, region := range mesh.Regions() {
		mesh.Cut(region.Name)
	}

	denial := mesh.SignDenial(keyring.Denial{Kind: keyring.DenySubject, Value: ana.Subject, Block: true,
		Reason: "left"})
	if _, err := edge.Deny(append([]byte{1}, denial[1:]...)); !fault.Is(err, fault.Unauthenticated) {
		t.Errorf("Deny with a forged denial: got error %v, want Unauthenticated", err)
	}

	got, err := edge.Deny(denial) // a proxy accepts the denial, so no control node is needed
	if err != nil {
		t.Fatal(err)
	}
	edge.Serves(ana, http.StatusUnauthorized) // the denial takes effect immediately
	if got.NodeName != "edge-1" || got.Region != "ap-south" {
		t.Errorf("response to Deny = %v, want it accepted by edge-1 in ap-south", got)
	}
	mesh.In("ap-south").EventuallyRefuses(ana) // this node learns of the denial only through gossip

	if _, err := edge.Deny(mesh.SignDenial(keyring.Denial{Kind: keyring.DenyNode, Value: stolenID,
		Reason: "stolen"})); err != nil {
		t.Fatal(err)
	}
	mesh.Eventually("the stolen node refuses all requests", func() bool {
		return bob.Poll(stolen, nodetest.EchoHost, "/whoami") == http.StatusMisdirectedRequest
	})
	if !stolen.Running() {
		t.Error("the stolen node exited before its revocation was committed, want it to keep running")
	}
	edge.Serves(bob, http.StatusOK)

	edge.Stop()
	edge.Start()
	edge.AwaitReady()
	edge.Serves(ana, http.StatusUnauthorized)

	for _, region := range mesh.Regions() {
		mesh.Heal(region.Name)
	}
	var removed *membership.RemovedError
	if err := stolen.AwaitEnd(); !errors.As(err, &removed) || removed.State != keyring.NodeRevoked {
		t.Errorf("the stolen node exited with %v, want a RemovedError with the state revoked", err)
	}

	var committed *iapmeshv1.Revocation
	mesh.Eventually("the mesh has committed the user's revocation", func() bool {
		for _, r := range mesh.Revocations() {
			if r.Revocation.Value == ana.Subject && r.Revision != nil {
				committed = r.Revocation
			}
		}
		return committed != nil
	})
	if !committed.Block || committed.By != "admin/root" || committed.Reason != "left" {
		t.Errorf("committed revocation = %v, want a block by admin/root with the reason \"left\"", committed)
	}

	for _, region := range all {
		region.EventuallyRefuses(ana)
		mesh.Eventually(region.Name+" holds no denial any more", func() bool {
			return strings.Contains(region.Metrics(), "iapmesh_denials_held 0")
		})
	}

	mesh.Unblock(ana.Subject)
	mesh.Eventually("replaying the denial after the block was lifted fails with Conflict", func() bool {
		_, err := edge.Deny(denial)
		return fault.Is(err, fault.Conflict) && strings.Contains(err.Error(), keyring.ErrLifted.Error())
	})
	edge.EventuallyServes(edge.SignIn("ana@example.com"))
}
