package main

import (
	"net/http"
	"path/filepath"
	"strings"
	"testing"

	"github.com/iapmesh/iapmesh/internal/testkit/adminlogin"
	"github.com/iapmesh/iapmesh/internal/testkit/must"
	"github.com/iapmesh/iapmesh/internal/testkit/tier"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node/nodetest"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

const confirmedByEdge = "confirmed directly, but not yet to the leader: edge-1"

func TestRevokeSendsRevocationToCutOffProxy(t *testing.T) {
	t.Parallel()
	tier.Long(t)

	mesh := nodetest.Start(t, "eu-west")
	edge, line := mesh.AddNode("edge", "proxy"), newCommandLine(t, mesh)
	ana, bob := edge.SignIn("ana@example.com"), edge.SignIn("bob@example.com")
	key := mesh.IssueKey("leaked", nil)
	line.issueOwner("former")
	mesh.Cut(edge.Name)

	// Carol has another account than this one, so only the address in the block can match.
	line.expectOutput(0, confirmedByEdge, "", "revoke", "user", "dev/earlier", "--block", "--force", "--email",
		"carol@example.com")
	line.expectOutput(0, confirmedByEdge, "", "revoke", "user", ana.Subject, "--block")
	edge.Serves(ana, http.StatusUnauthorized)
	edge.Serves(bob, http.StatusOK)

	line.expectOutput(0, "in force on all 2 nodes", "", "revoke", "user", bob.Subject, "--wait")
	edge.Serves(bob, http.StatusUnauthorized)

	line.expectOutput(0, confirmedByEdge, "", "revoke", "key", key.ID, "--cascade", "keep")
	line.expectOutput(0, confirmedByEdge, "", "revoke", "admin", "former")
	if got := edge.TrySignIn("carol@example.com").Header.Get("X-Iapmesh-Response"); got != "blocked" {
		t.Errorf("sign-in with the blocked address at the cut-off proxy: response = %q, want blocked", got)
	}
	if !strings.Contains(mesh.In("eu-west").Metrics(), `iapmesh_denials_held 0`) ||
		strings.Contains(mesh.In("eu-west").Metrics(), `iapmesh_denials_total{result="taken"}`) {
		t.Error("the leader took a signed revocation as new, want each recognized as committed")
	}
}

func TestRevokeWithLoginProfileFailsUnlessRunningProxyConfirms(t *testing.T) {
	t.Parallel()
	tier.LongWithoutRace(t)

	mesh := nodetest.StartWithConsole(t, "eu-west")
	mesh.SetConsoleRoles("command_line: true, owners: [dev/engineering]")
	edge := mesh.AddNode("edge", "proxy")
	bob := edge.SignIn("bob@example.com")
	login := must.Get(adminlogin.New(mesh, mesh.In("eu-west")).Person(t.Context(), "ana@example.com"))
	line := &commandLine{t, mesh, must.Get(login.Save(filepath.Join(t.TempDir(), "login.json")))}
	mesh.AwaitRollout(&iapmeshv1.Rollout{Revision: mesh.Status().Revision}) // the proxy learns of the login

	// The leader takes the proxy for down, but it answers the CLI.
	mesh.Cut(edge.Name)
	mesh.OutlastSilence()
	line.expectOutput(1, "within 15s: these nodes have not confirmed the revocation, and may still allow "+
		"access: edge-1", "", "revoke", "user", bob.Subject, "--block", "--account-only")
	edge.Serves(bob, http.StatusOK)

	must.Get(edge.Deny(mesh.SignDenial(keyring.Denial{Kind: keyring.DenySubject, Value: bob.Subject, Block: true})))
	line.expectOutput(0, confirmedByEdge, "", "revoke", "user", bob.Subject, "--block", "--account-only")
}

func TestRevokeSucceedsWhileProxyIsDown(t *testing.T) {
	t.Parallel()
	tier.Long(t)

	mesh := nodetest.Start(t, "eu-west")
	stopped, crashed := mesh.AddNode("stopped", "proxy"), mesh.AddNode("crashed", "proxy")
	line := newCommandLine(t, mesh)

	stopped.Stop()
	mesh.Cut(crashed.Name) // the proxy cannot announce its shutdown
	crashed.Stop()
	mesh.OutlastSilence()

	line.expectOutput(0, "in force on 1 of 3 nodes", "", "revoke", "user", "dev/1", "--block", "--force")
}
