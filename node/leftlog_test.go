package node_test

import (
	"slices"
	"testing"

	"github.com/iapmesh/iapmesh/audit"
	"github.com/iapmesh/iapmesh/internal/testkit/scenario"
	"github.com/iapmesh/iapmesh/internal/testkit/tier"
	"github.com/iapmesh/iapmesh/node"
	"github.com/iapmesh/iapmesh/node/nodetest"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// deletedWithRecords returns a stopped, deleted proxy whose spool holds a decision that no aggregator has
// received.
func deletedWithRecords(mesh *nodetest.Mesh, name string) (proxy *nodetest.Region, id string) {
	proxy = mesh.AddNode(name, "proxy")
	id, ana := proxy.NodeID(), mesh.In("eu-west").SignIn("ana@example.com")
	mesh.Cut(name)
	proxy.EventuallyServes(ana)
	proxy.Stop()
	mesh.Heal(name)
	proxy.Remove()
	return proxy, id
}

func TestLeaveUploadsAndClosesDeletedNodeLog(t *testing.T) {
	t.Parallel()
	tier.Long(t)

	mesh := nodetest.Start(t, "eu-west")
	env := node.Env{Now: mesh.Now}
	wantDecision := func(id string) {
		t.Helper()
		if !slices.ContainsFunc(mesh.Records(&iapmeshv1.QueryRequest{Node: id, Limit: 100}),
			func(r *iapmeshv1.QueryResponse) bool { return scenario.Decode(t, r).Decision == audit.Allow }) {
			t.Error("the aggregator lacks the decision that the proxy recorded while it was cut off")
		}
	}

	proxy, id := deletedWithRecords(mesh, "px")
	if scenario.ProveLog(t, mesh, id).OK {
		t.Fatal("the deleted proxy's log verifies before Leave, want it unverifiable while its end is unknown")
	}

	left, err := node.Leave(t.Context(), proxy.Config(), env)
	if err != nil || left.Unsent != 0 || left.EndUnknown {
		t.Fatalf("Leave = %+v, %v; want no unsent records and a known end of the log", left, err)
	}
	if proof := scenario.ProveLog(t, mesh, id); !proof.Complete {
		t.Errorf("the log proof after Leave is incomplete (error %v, open ends %v), want it complete",
			proof.Err, proof.OpenEnds)
	}
	wantDecision(id)

	// This proxy rejoins under a new ID, and leaves before it has uploaded its earlier log.
	proxy, id = deletedWithRecords(mesh, "anew")
	n, err := node.NewIn(t.Context(), proxy.Config(), env)
	if err == nil {
		err = n.JoinAnew(t.Context())
	}
	if err == nil {
		_, err = node.NewIn(t.Context(), proxy.Config(), env) // sets the earlier log aside
	}
	if err == nil {
		left, err = node.Leave(t.Context(), proxy.Config(), env)
	}
	if err != nil || left.NodeID == id || left.Unsent != 0 {
		t.Fatalf("Leave after rejoining = %+v, %v; want a new node ID and no unsent records", left, err)
	}
	wantDecision(id)
}
