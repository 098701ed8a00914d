package main

import (
	"net/http"
	"path/filepath"
	"strings"
	"testing"

	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
	"github.com/iapmesh/iapmesh/testkit/adminlogin"
	"github.com/iapmesh/iapmesh/testkit/must"
	"github.com/iapmesh/iapmesh/testkit/nodetest"
	"github.com/iapmesh/iapmesh/testkit/tier"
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

	// Mallory has another account than this one, so only the address in the block can match.
	line.expectOutput(0, confirmedByEdge, "", "revoke", "user", "dev/earlier", "--block", "--force", "--email",
		"mallory@example.com")
	line.expectOutput(0, confirmedByEdge, "", "revoke", "user", ana.Subject, "--block")
	edge.Serves(ana, http.StatusUnauthorized)
	edge.Serves(bob, http.StatusOK)

	line.expectOutput(0, "in force on all 2 nodes", "", "revoke", "user", bob.Subject, "--wait")
	edge.Serves(bob, http.StatusUnauthorized)

	line.expectOutput(0, confirmedByEdge, "", "revoke", "key", key.ID, "--cascade", "keep")
	line.expectOutput(0, confirmedByEdge, "", "revoke", "admin", "former")
	if got := edge.TrySignIn("mallory@example.com").Header.Get("X-Iapmesh-Response"); got != "blocked" {
		t.Errorf("sign-in with the blocked address at the cut-off proxy: response = %q, want blocked", got)
	}
	if !strings.Contains(mesh.In("eu-west").Metrics(), `iapmesh_denials_held 0`) ||
		strings.Contains(mesh.In("eu-west").Metrics(), `iapmesh_denials_total{result="taken"}`) {
		t.Error("the leader took a signed revocation as new, want each recognized as committed")
	}
}

// loginCommandLine returns a command line whose profile is from "iapmesh login", and so cannot sign.
func loginCommandLine(t *testing.T, mesh *nodetest.Mesh) *commandLine {
	t.Helper()
	mesh.SetConsoleRoles("command_line: true, owners: [dev/engineering]")
	login := must.Get(adminlogin.New(mesh, mesh.In("eu-west")).Person(t.Context(), "ana@example.com"))
	mesh.AwaitRollout(&iapmeshv1.Rollout{Revision: mesh.Status().Revision})
	return &commandLine{t, mesh, must.Get(login.Save(filepath.Join(t.TempDir(), "login.json")))}
}

func TestRevokeWithLoginProfileFailsWhileRunningProxyIsCutOff(t *testing.T) {
	t.Parallel()
	tier.LongWithoutRace(t)

	mesh := nodetest.StartWithConsole(t, "eu-west")
	edge := mesh.AddNode("edge", "proxy")
	bob := edge.SignIn("bob@example.com")
	line := loginCommandLine(t, mesh)

	// The leader takes the proxy for down, but it answers the CLI.
	mesh.Cut(edge.Name)
	mesh.OutlastSilence()
	line.expectOutput(1, "within 15s: these nodes have not confirmed the revocation, and may still allow "+
		"access: edge-1", "", "revoke", "user", bob.Subject, "--block", "--account-only")
	edge.Serves(bob, http.StatusOK)
}

func TestRevokeWithLoginProfileAsksControlNodeBehindCutLink(t *testing.T) {
	t.Parallel()
	tier.LongWithoutRace(t)

	mesh := nodetest.StartWithConsole(t, "eu-west", "us-east", "ap-south")
	mesh.AwaitVoters()
	line := loginCommandLine(t, mesh)
	leader, follower := mesh.Leader(), mesh.Follower()
	bob := follower.SignIn("bob@example.com")

	mesh.CutLink(leader.Name, follower.Name)
	mesh.CutLink(follower.Name, leader.Name)
	line.expectOutput(0, "in force on all 3 nodes", "", "revoke", "user", bob.Subject, "--block", "--account-only",
		"--force", "--wait")
	follower.Serves(bob, http.StatusUnauthorized)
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
	line.expectOutput(0, "not reachable from the mesh or from here: crashed-1.", "", "revoke", "user", "dev/2",
		"--block", "--force")
}
