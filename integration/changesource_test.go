package integration_test

import (
	"context"
	"slices"
	"testing"

	"google.golang.org/grpc"

	"github.com/iapmesh/iapmesh/audit"
	"github.com/iapmesh/iapmesh/cluster/profile"
	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/keyring"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
	"github.com/iapmesh/iapmesh/testkit/must"
	"github.com/iapmesh/iapmesh/testkit/nodetest"
	"github.com/iapmesh/iapmesh/testkit/scenario"
)

// awaitChange waits for the audit record of the owner's change with the given action, and returns it.
func awaitChange(t *testing.T, mesh *nodetest.Mesh, action string) (found audit.Record) {
	t.Helper()
	mesh.Eventually(action+" is recorded", func() bool {
		records := mesh.Records(&iapmeshv1.QueryRequest{User: "admin/root"})
		return slices.ContainsFunc(records, func(r *iapmeshv1.QueryResponse) bool {
			found = scenario.Decode(t, r)
			return found.Detail["action"] == action
		})
	})
	return found
}

func TestLeaderlessRevocationKeepsSourceAddressAcrossRestart(t *testing.T) {
	t.Parallel()
	mesh := nodetest.Start(t, "eu-west")
	home, edge := mesh.In("eu-west"), mesh.AddNodeWith("edge", nodetest.NodeOptions{From: "127.0.0.2"})
	ana := home.SignIn("ana@example.com")

	home.Stop()
	must.Get(edge.Deny(mesh.SignDenial(keyring.Denial{Kind: keyring.DenySubject, Value: ana.Subject})))
	edge.Stop()
	edge.Start()
	home.Start()

	if r := awaitChange(t, mesh, "revoke.user"); r.SourceIP != "127.0.0.1" || r.Detail["signed_at"] == "" {
		t.Errorf("audit record of the revocation = %+v, want the administrator's address 127.0.0.1 and a signed_at detail",
			r)
	}
}

func TestRevocationRecordsNameTheUser(t *testing.T) {
	t.Parallel()
	const email = "ana@example.com"
	mesh := startSSOMesh(t, "eu-west")
	owner, ana := mesh.storedAdmin(), mesh.home.SignIn(email)
	mesh.Eventually("the leader has the sign-in", func() bool { return len(mesh.SignedIn()) > 0 })

	list := iapmeshv1.SessionServiceClient.ListSessions
	sessions := must.Get(profile.Unary(t.Context(), owner.client, list, nil))
	owner.revoke(iapmeshv1.RevokeTarget_REVOKE_TARGET_SESSION, sessions.Sessions[0].SessionId, false)
	mesh.Block(ana.Subject)
	mesh.Unblock(ana.Subject)

	for action, subjectIn := range map[string]string{
		"revoke.session": "user", "revoke.user": "value", "revocation.lift": "value",
	} {
		if d := awaitChange(t, mesh.Mesh, action).Detail; d["email"] != email || d[subjectIn] != ana.Subject {
			t.Errorf("details of the audit record for %s = %v, want the user's email and subject", action, d)
		}
	}
}

// An aggregator must record its refusals with the kind "refusals", because only control nodes may write
// records of the kind "admin". Every test mesh fails its test if it sees such a forged record.
func TestAggregatorRecordsItsOwnRefusals(t *testing.T) {
	t.Parallel()
	mesh := startSSOMesh(t, "eu-west")
	mesh.UseKey("logs", iapmeshv1.Role_ROLE_AGGREGATOR)
	logs := mesh.AddNode("logs", "aggregator")
	logs.AwaitReport()
	mesh.setZoneEditors("shop", "email:dev/mallory@example.com")
	editor := mesh.login("mallory@example.com")
	mesh.setZoneEditors("wiki") // waits until all nodes know the session

	err := editor.client.CallNode(t.Context(), logs.NodeID(), logs.API(),
		func(ctx context.Context, conn grpc.ClientConnInterface, o ...grpc.CallOption) error {
			_, err := iapmeshv1.NewAuditServiceClient(conn).Summarize(ctx, &iapmeshv1.SummarizeRequest{}, o...)
			return err
		})
	if !fault.Is(err, fault.Denied) {
		t.Fatalf("Summarize called by a zone editor: got error %v, want Denied", err)
	}

	got := scenario.RefusalsUntil(t, mesh.Mesh, editor.Name, scenario.IsCall("AuditService/Summarize"))
	if len(got) != 1 || got[0].Kind != audit.KindRefusals || got[0].Refusals.Count != 1 ||
		got[0].SourceIP != "127.0.0.1" {
		t.Errorf("the editor's refusal records = %+v, want one record that counts one refusal from 127.0.0.1", got)
	}
}
