package node_test

import (
	"os"
	"path/filepath"
	"slices"
	"testing"

	"github.com/iapmesh/iapmesh/audit"
	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/node"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
	"github.com/iapmesh/iapmesh/testkit/must"
	"github.com/iapmesh/iapmesh/testkit/nodetest"
	"github.com/iapmesh/iapmesh/testkit/scenario"
	"github.com/iapmesh/iapmesh/testkit/tier"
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

	left, err := node.Leave(t.Context(), proxy.Config(), env, false)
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
		left, err = node.Leave(t.Context(), proxy.Config(), env, false)
	}
	if err != nil || left.NodeID == id || left.Unsent != 0 {
		t.Fatalf("Leave after rejoining = %+v, %v; want a new node ID and no unsent records", left, err)
	}
	wantDecision(id)
}

func TestLeaveUploadsMemberLogAndRefusesUnreadableSpool(t *testing.T) {
	t.Parallel()
	tier.Long(t)

	mesh := nodetest.Start(t, "eu-west")
	hasLeft := func(id string) bool {
		return !slices.ContainsFunc(mesh.Status().Nodes, func(n *iapmeshv1.NodeStatus) bool {
			return n.Node.Id == id && n.Node.State != iapmeshv1.NodeState_NODE_STATE_LEFT
		})
	}

	proxy, ana := mesh.AddNode("px", "proxy"), mesh.In("eu-west").SignIn("ana@example.com")
	mesh.Cut("px")
	proxy.EventuallyServes(ana)
	proxy.Stop()
	mesh.Heal("px")

	id, env := proxy.NodeID(), node.Env{Now: mesh.Now}
	acks := filepath.Join(proxy.DataDir(), "spool", "acks")
	must.Do(t, os.WriteFile(acks, []byte("{"), 0o600))
	_, err := node.Leave(t.Context(), proxy.Config(), env, false)
	if !fault.Is(err, fault.Denied) || hasLeft(id) {
		t.Fatalf("Leave with an unreadable spool: error %v, left %t; want Denied, and a member", err, hasLeft(id))
	}
	must.Do(t, os.Remove(acks))

	left, err := node.Leave(t.Context(), proxy.Config(), env, false)
	if err != nil || left.Unsent != 0 || left.EndUnknown {
		t.Fatalf("Leave = %+v, %v; want no unsent records and a known end of the log", left, err)
	}
	if proof := scenario.ProveLog(t, mesh, id); !proof.Complete {
		t.Errorf("the log proof after Leave is incomplete (error %v, open ends %v)", proof.Err, proof.OpenEnds)
	}
}
