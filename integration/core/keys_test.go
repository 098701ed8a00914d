package core_test

import (
	"net/http"
	"testing"

	"github.com/iapmesh/iapmesh/internal/fault"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
	"github.com/iapmesh/iapmesh/testkit/must"
	"github.com/iapmesh/iapmesh/testkit/nodetest"
)

func TestNodeJoinsOnlyWithValidKey(t *testing.T) {
	t.Parallel()
	mesh := nodetest.Start(t, "eu-west")
	once := mesh.IssueKey("once", func(r *iapmeshv1.IssueKeyRequest) { r.MaxUses = new(uint32(1)) })
	elsewhere := mesh.IssueKey("us", func(r *iapmeshv1.IssueKeyRequest) { r.Regions = []string{"us-east"} })
	mesh.ForgeKey("forged")

	edge := mesh.AddNodeWith("edge", nodetest.NodeOptions{Key: once})
	mesh.In("eu-west").EventuallyServes(edge.SignIn("ana@example.com"))

	refusesJoin(t, mesh, "used-up", once.ID, fault.Exhausted)
	refusesJoin(t, mesh, "wrong-region", elsewhere.ID, fault.Denied)
	refusesJoin(t, mesh, "forged", "forged", fault.Unauthenticated)
}

func TestKeyRotationRebindsNodeAndRevocationQuarantinesIt(t *testing.T) {
	t.Parallel()
	mesh := nodetest.Start(t, "eu-west")
	first := mesh.IssueKey("edge", nil)
	edge := mesh.AddNodeWith("edge", nodetest.NodeOptions{Key: first})
	mesh.AwaitVoters()
	ana := edge.SignIn("ana@example.com")

	second := mesh.RotateKey(first.ID)
	mesh.Eventually("the node is bound to the new key", func() bool { return edge.Node().BoundKey == second.ID })
	edge.Serves(ana, http.StatusOK)
	must.Do(t, mesh.TryJoin("after-rotation", second.ID))

	mesh.RevokeKey(second.ID, iapmeshv1.Cascade_CASCADE_QUARANTINE)
	if got := edge.Node().State; got != iapmeshv1.NodeState_NODE_STATE_QUARANTINED {
		t.Errorf("node state after its key was revoked = %s, want quarantined", got)
	}
	mesh.In("eu-west").EventuallyRefuses(ana) // the quarantined node issued her session
	refusesJoin(t, mesh, "after-revocation", second.ID, fault.Denied)
}

// refusesJoin checks that a new proxy cannot join with the key.
func refusesJoin(t *testing.T, mesh *nodetest.Mesh, node, key string, want fault.Kind) {
	t.Helper()
	if err := mesh.TryJoin(node, key); !fault.Is(err, want) {
		t.Errorf("join of %s: got %v, want an error of kind %v", node, err, want)
	}
}
