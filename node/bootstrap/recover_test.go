package bootstrap_test

import (
	"context"
	"crypto/ed25519"
	"net/http"
	"os"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/google/go-cmp/cmp"
	"github.com/google/go-cmp/cmp/cmpopts"
	"google.golang.org/grpc"

	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node/denial"
	"github.com/iapmesh/iapmesh/node/identity"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
	"github.com/iapmesh/iapmesh/testkit/must"
	"github.com/iapmesh/iapmesh/testkit/nodetest"
	"github.com/iapmesh/iapmesh/testkit/tier"
)

func block(subject string) keyring.Denial {
	return keyring.Denial{Kind: keyring.DenySubject, Value: subject, Block: true}
}

// revocationsFromNode returns the revocations that `iapmesh get restore` attributes to a node, such as
// "user dev/bob".
func revocationsFromNode(status *iapmeshv1.RestorationStatus, node string) (out []string) {
	for _, d := range status.Refused {
		if d.Source == "node/"+node {
			out = append(out, d.Kind+" "+d.Value)
		}
	}
	return out
}

func sessionKeyOf(t *testing.T, mesh *nodetest.Mesh, node string) string {
	t.Helper()
	for _, k := range mesh.SigningKeys() {
		if k.Key.Node == node {
			return k.Key.Kid
		}
	}
	t.Fatalf("node %s has no session key", node)
	return ""
}

func issueAdmin(t *testing.T, mesh *nodetest.Mesh, name string) (id string) {
	t.Helper()
	_, private, err := ed25519.GenerateKey(nil)
	must.Do(t, err)
	req := &iapmeshv1.IssueAdminRequest{Name: name, Csr: must.Get(keyring.NewCSR(private)),
		Role: iapmeshv1.AdminRole_ADMIN_ROLE_OWNER}

	must.Do(t, mesh.Try(func(ctx context.Context, conn grpc.ClientConnInterface, o ...grpc.CallOption) error {
		resp, err := iapmeshv1.NewAdminServiceClient(conn).IssueAdmin(ctx, req, o...)
		id = resp.GetAdmin().GetId()
		return err
	}))
	return id
}

func TestRecoverKeepsRevocationsMadeWithoutQuorum(t *testing.T) {
	t.Parallel()
	tier.Long(t)

	mesh := nodetest.Start(t, "eu-west", "us-east", "ap-south")
	survivor := mesh.In("eu-west")
	survivorID, stolenNode := survivor.NodeID(), mesh.In("us-east").NodeID()
	bob, mallory := survivor.SignIn("bob@example.com"), survivor.SignIn("mallory@example.com")
	key, admin := mesh.IssueKey("leaked", nil), issueAdmin(t, mesh, "former")
	denials := []keyring.Denial{
		block(bob.Subject),
		{Kind: keyring.DenySubject, Value: mallory.Subject},
		{Kind: keyring.DenySession, Value: "4f1c0001"},
		{Kind: keyring.DenyDevice, Value: "laptops/stolen", Block: true},
		{Kind: keyring.DenyKey, Value: key.ID},
		{Kind: keyring.DenyAdmin, Value: admin},
		{Kind: keyring.DenySigningKey, Value: sessionKeyOf(t, mesh, mesh.In("ap-south").NodeID())},
		{Kind: keyring.DenyNode, Value: stolenNode},
	}
	mesh.Apply(mesh.Configuration()) // waits until the survivor has all earlier commits

	mesh.In("us-east").Stop()
	mesh.In("ap-south").Stop()
	var want []string
	for _, d := range denials {
		_, err := survivor.Deny(mesh.SignDenial(d))
		must.Do(t, err)
		want = append(want, string(d.Kind)+" "+d.Value)
	}

	survivor.Stop()
	recovered, err := survivor.Recover()
	must.Do(t, err)
	if problems := recovered.Status.Problems; len(problems) > 0 {
		t.Errorf("problems = %q, want none", problems)
	}

	survivor.Start()
	pending := mesh.Pending()
	if diff := cmp.Diff(want, revocationsFromNode(pending, survivorID), cmpopts.SortSlices(strings.Compare)); diff != "" {
		t.Errorf("listed revocations (-want +got):\n%s", diff)
	}
	if slices.ContainsFunc(pending.Admins, func(a *iapmeshv1.Admin) bool { return a.Id == admin }) {
		t.Error("the pending restore lists the revoked administrator, so confirming would reactivate it; want it omitted")
	}

	mesh.Confirm()
	mesh.Eventually("ana can sign in", func() bool {
		return survivor.TrySignIn("ana@example.com").StatusCode == http.StatusOK
	})
	if resp := survivor.TrySignIn("bob@example.com"); resp.Header.Get("X-Iapmesh-Response") != "blocked" {
		t.Errorf("the blocked user's sign-in ends with %s, want it to be blocked", resp.Status)
	}
	if got := mesh.Key(key.ID).Key.State; got != iapmeshv1.KeyState_KEY_STATE_REVOKED {
		t.Errorf("the key is %s, want it to be revoked", got)
	}
	if got := mesh.Node("us-east-1").Node.State; got != iapmeshv1.NodeState_NODE_STATE_REVOKED {
		t.Errorf("the node is %s, want it to be revoked", got)
	}
}

func TestRecoverAppliesOnlyValidLocallyStoredRevocations(t *testing.T) {
	t.Parallel()
	tier.Long(t)

	mesh := nodetest.Start(t, "eu-west")
	survivor := mesh.In("eu-west")
	survivorID := survivor.NodeID()
	sessionKey := sessionKeyOf(t, mesh, survivorID)

	lifted := mesh.SignDenial(block("dev/lifted"))
	mesh.Block("dev/lifted")
	mesh.Unblock("dev/lifted")
	old := mesh.SignDenial(block("dev/old"))
	badSignature := mesh.SignDenial(block("dev/unsigned"))
	badSignature[0] ^= 1
	ofSurvivor := mesh.SignDenial(keyring.Denial{Kind: keyring.DenyNode, Value: survivorID})

	survivor.Stop()
	mesh.Advance(keyring.DenialLife + time.Hour)
	config := survivor.Config()
	id, err := identity.Read(t.Context(), config.SealedDirectory())
	must.Do(t, err)

	must.Do(t, os.WriteFile(id.Path("denials.sealed"), []byte("damaged"), 0o600))
	if _, err := survivor.Recover(); !fault.Is(err, fault.Invalid) {
		t.Fatalf("recover with a damaged file of denials: %v, want Invalid", err)
	}

	must.Do(t, denial.WriteFile(id, [][]byte{lifted, old, badSignature, ofSurvivor}))
	recovered, err := survivor.Recover()
	must.Do(t, err)

	want := []string{"signing-key " + sessionKey, "user dev/old"}
	if diff := cmp.Diff(want, revocationsFromNode(recovered.Status, survivorID)); diff != "" {
		t.Errorf("listed revocations (-want +got):\n%s", diff)
	}
	problems := recovered.Status.Problems
	if len(problems) != 2 || !strings.Contains(problems[0], "dev/unsigned") || !strings.Contains(problems[1], survivorID) {
		t.Errorf("problems = %q, want one about dev/unsigned and one about the survivor", problems)
	}
}
