package integration_test

import (
	"context"
	"crypto/ed25519"
	"crypto/x509"
	"encoding/pem"
	"errors"
	"net/http"
	"strings"
	"testing"
	"time"

	"google.golang.org/grpc"

	"github.com/iapmesh/iapmesh/cluster/profile"
	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/keyring"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
	"github.com/iapmesh/iapmesh/testkit/nodetest"
	"github.com/iapmesh/iapmesh/testkit/scenario"
)

func TestIdleMeshWritesNothingToRaftLog(t *testing.T) {
	t.Parallel()
	mesh := nodetest.Start(t, "eu-west", "us-east", "ap-south")
	leader := mesh.Leader()

	entries := func() string {
		_, after, _ := strings.Cut(leader.Metrics(), "\niapmesh_raft_applied_index ")
		count, _, _ := strings.Cut(after, "\n")
		return count
	}

	mesh.Eventually("ten seconds pass without a new Raft log entry", func() bool {
		before := entries()
		<-time.After(10 * time.Second)
		return before != "" && entries() == before
	})
}

func TestProxyDirectsJoiningNodeToControlNodes(t *testing.T) {
	t.Parallel()
	mesh := nodetest.Start(t, "eu-west")
	edge := mesh.AddNode("edge", "proxy")
	far := mesh.AddNodeBy(edge, "far", "proxy")
	ana := far.SignIn("ana@example.com")
	mesh.In("eu-west").EventuallyServes(ana)
}

func TestMeshRestartsAfterBeingOffForThreeDays(t *testing.T) {
	t.Parallel()
	mesh := nodetest.Start(t, "eu-west", "us-east", "ap-south")

	for _, region := range mesh.Regions() {
		region.Stop()
	}
	mesh.Advance(72 * time.Hour) // every node certificate expired two days ago
	for _, region := range mesh.Regions() {
		region.Start()
	}

	mesh.Eventually("every node has a new certificate", func() bool {
		status, err := mesh.TryStatus() // until then, the CLI trusts no node, because it has no view of the mesh
		if err != nil {
			return false
		}
		for _, n := range status.Nodes {
			if !n.Live || n.Report.GetCertificateExpiresAt().AsTime().Before(time.Now().Add(72*time.Hour)) {
				return false
			}
		}
		return true
	})

	// The mesh has a leader, commits changes and knows its keys. Retry, because after so long a time all
	// active signing keys may be in the middle of an automatic rotation.
	mesh.Eventually("a rotation of an active signing key is accepted",
		func() bool { return len(mesh.RotateSigningKeys()) > 0 })
}

func TestEveryAccessDecisionAppearsInAuditLog(t *testing.T) {
	t.Parallel()
	mesh := nodetest.Start(t, "eu-west", "us-east", "ap-south")
	ana := mesh.In("eu-west").SignIn("ana@example.com")
	for _, region := range mesh.Regions() {
		region.Serves(ana, http.StatusOK)
	}

	nodes := map[string]string{}
	for _, region := range mesh.Regions() {
		nodes[region.NodeID()] = region.Name
	}

	mesh.Eventually("the audit log has each decision for Ana from all three nodes", func() bool {
		seen := map[string][]string{} // request IDs by region
		for _, r := range mesh.Records(&iapmeshv1.QueryRequest{User: ana.Subject, Kind: "decision",
			Route: "echo"}) {
			node, _, _ := splitRecordID(r.Id)
			seen[nodes[node]] = append(seen[nodes[node]], scenario.Decode(t, r).RequestID)
		}
		for _, region := range mesh.Regions() {
			if !auditMatchesRequests(ana.Answers(region), seen[region.Name]) {
				return false
			}
		}
		return len(seen) == 3
	})
}

// auditMatchesRequests reports whether the audited request IDs include each request that got status 200
// exactly once, and no request that was never sent.
func auditMatchesRequests(answers []nodetest.Answer, requests []string) bool {
	asked := map[string]int{}
	for _, a := range answers {
		asked[a.Request] = a.Status
	}
	for _, id := range requests {
		if asked[id] == 0 {
			return false
		}
		delete(asked, id)
	}
	for _, status := range asked {
		if status == http.StatusOK {
			return false
		}
	}
	return len(requests) > 0
}

func TestRevokingNodeInvalidatesSessionsItIssued(t *testing.T) {
	t.Parallel()
	mesh := nodetest.Start(t, "eu-west", "us-east", "ap-south")
	edge := mesh.AddNode("edge", "proxy")
	mesh.AwaitVoters()

	ana := edge.SignIn("ana@example.com")
	mesh.In("eu-west").EventuallyServes(ana)
	mesh.RevokeNode("edge-1")
	mesh.In("eu-west").EventuallyRefuses(ana) // sessions that the revoked node issued are no longer valid
}

func TestRevokedAdminIsRefusedOnOpenConnections(t *testing.T) {
	t.Parallel()
	mesh := nodetest.Start(t, "eu-west")
	bob := *mesh.Profile()
	_, key, err := ed25519.GenerateKey(nil)
	if err != nil {
		t.Fatal(err)
	}
	pkcs8, err := x509.MarshalPKCS8PrivateKey(key)
	if err != nil {
		t.Fatal(err)
	}
	csr, err := keyring.NewCSR(key)
	if err != nil {
		t.Fatal(err)
	}

	err = mesh.Try(func(ctx context.Context, conn grpc.ClientConnInterface, o ...grpc.CallOption) error {
		resp, err := iapmeshv1.NewAdminServiceClient(conn).IssueAdmin(ctx,
			&iapmeshv1.IssueAdminRequest{Name: "bob", Csr: csr, Role: iapmeshv1.AdminRole_ADMIN_ROLE_OWNER}, o...)
		bob.Name, bob.Certificate = "bob", profile.CertificatePEM(resp.GetCertificate())
		bob.Key = string(pem.EncodeToMemory(&pem.Block{Type: "PRIVATE KEY", Bytes: pkcs8}))
		return err
	})
	if err != nil {
		t.Fatal(err)
	}

	client, err := bob.Dial()
	if err != nil {
		t.Fatal(err)
	}
	defer client.Close()
	client.Patience = nodetest.Patience

	var stream grpc.ServerStreamingClient[iapmeshv1.WatchStatusResponse]
	listAdmins := func(ctx context.Context, conn grpc.ClientConnInterface, o ...grpc.CallOption) error {
		_, err := iapmeshv1.NewAdminServiceClient(conn).ListAdmins(ctx, &iapmeshv1.ListAdminsRequest{}, o...)
		return err
	}
	err = client.Call(t.Context(), func(ctx context.Context, conn grpc.ClientConnInterface,
		o ...grpc.CallOption) error {
		stream, err = iapmeshv1.NewClusterServiceClient(conn).WatchStatus(t.Context(),
			&iapmeshv1.WatchStatusRequest{}, o...)
		if err == nil {
			_, err = stream.Recv()
		}
		return err
	})
	if err := errors.Join(err, client.Call(t.Context(), listAdmins)); err != nil {
		t.Fatalf("calls by the new administrator before the revocation: got error %v, want success", err)
	}

	err = mesh.Try(func(ctx context.Context, conn grpc.ClientConnInterface, o ...grpc.CallOption) error {
		_, err := iapmeshv1.NewAdminServiceClient(conn).RevokeAdmin(ctx,
			&iapmeshv1.RevokeAdminRequest{Admin: "bob", Reason: "left"}, o...)
		return err
	})
	if err != nil {
		t.Fatal(err)
	}

	client.Patience = time.Second // give up quickly, because no node will accept the call
	if err := client.Call(t.Context(), listAdmins); err == nil {
		t.Error("a call by the revoked administrator succeeded, want it refused")
	}

	ended := make(chan struct{})
	go func() {
		defer close(ended)
		for err := error(nil); err == nil; _, err = stream.Recv() {
		}
	}()
	select {
	case <-ended:
	case <-time.After(nodetest.Patience):
		t.Error("the revoked administrator's stream stays open, want it closed")
	}
}

func TestNodeCanLeaveOnlyWhenStopped(t *testing.T) {
	t.Parallel()
	mesh := nodetest.Start(t, "eu-west")
	edge := mesh.AddNode("edge", "proxy")
	state := func(name string) iapmeshv1.NodeState {
		for _, n := range mesh.Status().Nodes {
			if n.Node.Name == name {
				return n.Node.State
			}
		}
		return iapmeshv1.NodeState_NODE_STATE_UNSPECIFIED
	}

	mesh.AwaitVoters() // by now, the proxy has confirmed its join
	ana := edge.SignIn("ana@example.com")
	if err := edge.Leave(t.Context()); !fault.Is(err, fault.Conflict) ||
		!strings.Contains(err.Error(), "is still running") {
		t.Errorf("Leave of a running node: got error %v, want Conflict with \"is still running\"", err)
	}
	if got := state("edge-1"); got != iapmeshv1.NodeState_NODE_STATE_ACTIVE {
		t.Fatalf("state of the node after Leave was refused = %s, want active", got)
	}

	edge.Stop()
	ctx, cancel := context.WithTimeout(t.Context(), nodetest.Patience)
	defer cancel()
	if err := edge.Leave(ctx); err != nil {
		t.Fatal(err)
	}
	if got := state("edge-1"); got != iapmeshv1.NodeState_NODE_STATE_LEFT {
		t.Errorf("state of the node after it left = %s, want left", got)
	}
	mesh.In("eu-west").Serves(ana, http.StatusOK) // sessions that the node signed stay valid
}

func TestControlNodeStopsVotingAfterLeaving(t *testing.T) {
	t.Parallel()
	mesh := nodetest.Start(t, "eu-west", "us-east", "ap-south")
	away := mesh.In("ap-south")
	away.Stop()
	ctx, cancel := context.WithTimeout(t.Context(), nodetest.Patience)
	defer cancel()
	if err := away.Leave(ctx); err != nil {
		t.Fatal(err)
	}

	mesh.Eventually("the node has left, and only the leader of the remaining two nodes votes", func() bool {
		status, err := mesh.TryStatus() // may fail if the stopped node was the leader
		for _, n := range status.GetNodes() {
			gone := n.Node.Name == "ap-south-1"
			if left := n.Node.State == iapmeshv1.NodeState_NODE_STATE_LEFT; left != gone || n.Voter != n.Leader {
				return false
			}
		}
		return err == nil
	})
}

func splitRecordID(id string) (node, rest string, ok bool) { return strings.Cut(id, "/") }
