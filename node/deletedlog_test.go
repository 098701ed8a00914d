package node_test

import (
	"errors"
	"slices"
	"testing"

	"github.com/iapmesh/iapmesh/audit"
	"github.com/iapmesh/iapmesh/node/membership"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
	"github.com/iapmesh/iapmesh/testkit/nodetest"
	"github.com/iapmesh/iapmesh/testkit/scenario"
	"github.com/iapmesh/iapmesh/testkit/tier"
)

// deleteRunning deletes a node, and waits until it has stopped by itself.
func deleteRunning(t *testing.T, mesh *nodetest.Mesh, n *nodetest.Region) {
	t.Helper()
	mesh.Eventually("the node is deleted", func() bool { return n.TryRemove() == nil })
	if removed, ok := errors.AsType[*membership.RemovedError](n.AwaitEnd()); !ok || !removed.LogUploaded {
		t.Fatalf("the deleted node stopped with RemovedError %v, want one with LogUploaded set", removed)
	}
}

func TestAuditLogOfDeletedHealthyNodePassesVerification(t *testing.T) {
	t.Parallel()
	tier.Long(t)

	mesh := nodetest.Start(t, "eu-west")
	for name, role := range map[string]iapmeshv1.Role{
		"proxy": iapmeshv1.Role_ROLE_PROXY, "control": iapmeshv1.Role_ROLE_CONTROL,
		"aggregator": iapmeshv1.Role_ROLE_AGGREGATOR,
	} {
		key := mesh.IssueKey(name, func(r *iapmeshv1.IssueKeyRequest) { r.Grants = []iapmeshv1.Role{role} })
		n := mesh.AddNodeWith(name, nodetest.NodeOptions{Roles: []string{name}, Key: key})
		n.AwaitReport()
		id := n.NodeID()
		if role == iapmeshv1.Role_ROLE_AGGREGATOR {
			// An aggregator stores its own log, and the deletion checks only the records that are stored by then.
			mesh.Eventually("the aggregator has stored its first record", func() bool {
				return n.Node().AuditLogEnd.GetStored() > 0
			})
		}
		deleteRunning(t, mesh, n)

		if proof := scenario.ProveLog(t, mesh, id); !proof.Complete {
			t.Errorf("%s: the log proof is incomplete (error %v, open ends %v), want it complete",
				name, proof.Err, proof.OpenEnds)
		}
	}
}

func TestDeletedProxyShipsShutdownRecords(t *testing.T) {
	t.Parallel()
	tier.Long(t)

	mesh := nodetest.Start(t, "eu-west")
	proxy := mesh.AddNode("px", "proxy")
	id, ana := proxy.NodeID(), mesh.In("eu-west").SignIn("ana@example.com")
	proxy.EventuallyServes(ana)
	proxy.AwaitReport()
	ended := proxy.Events(ana)
	proxy.Status("", nodetest.EchoHost, "/") // anonymous refusals are only counted, and the count is recorded at shutdown

	deleteRunning(t, mesh, proxy)
	<-ended

	if proof := scenario.ProveLog(t, mesh, id); !proof.Complete {
		t.Errorf("the deleted proxy's log proof is incomplete (error %v, open ends %v), want it complete",
			proof.Err, proof.OpenEnds)
	}
	if !slices.ContainsFunc(mesh.Records(&iapmeshv1.QueryRequest{Node: id, Limit: 100}),
		func(r *iapmeshv1.QueryResponse) bool { return scenario.Decode(t, r).Kind == audit.KindRefusals }) {
		t.Error("the aggregator lacks the proxy's last record")
	}
}

// Someone could also start a copy of the node's data directory, and that copy must not declare the end of
// the log.
func TestStartingADeletedNodeDoesNotCloseItsLog(t *testing.T) {
	t.Parallel()
	tier.Long(t)

	mesh := nodetest.Start(t, "eu-west")
	proxy, id := deletedWithRecords(mesh, "px")
	if proxy.TryStart() == nil {
		proxy.AwaitEnd()
	}

	if proof := scenario.ProveLog(t, mesh, id); proof.OK {
		t.Error("the log verifies although its end is unknown")
	}
}
