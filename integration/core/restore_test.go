package core_test

import (
	"net/http"
	"strings"
	"testing"

	"github.com/iapmesh/iapmesh/internal/fault"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
	"github.com/iapmesh/iapmesh/testkit/must"
	"github.com/iapmesh/iapmesh/testkit/nodetest"
)

func TestRestoreBringsBackConfigurationAndKeepsRevocations(t *testing.T) {
	t.Parallel()
	mesh := nodetest.Start(t, "eu-west")
	region := mesh.In("eu-west")

	trusted, leaked := mesh.IssueKey("trusted", nil), mesh.IssueKey("leaked", nil)
	bob := region.SignIn("bob@example.com")
	snapshot := mesh.Save("mesh.snapshot")

	mesh.RevokeKey(leaked.ID, iapmeshv1.Cascade_CASCADE_KEEP)
	mesh.Block(bob.Subject)
	mesh.Apply(strings.ReplaceAll(mesh.Configuration(), "["+nodetest.EchoHost+"]", "[typo.localhost]"))
	region.Serves(bob, http.StatusNotFound)

	mesh.Restore(snapshot)
	mesh.Eventually("the mesh is closed until an administrator confirms the restore", func() bool {
		return region.Answer(nodetest.EchoHost, "/whoami") == "restored"
	})
	mesh.Confirm()

	mesh.Eventually("the restored route serves users", func() bool {
		return region.TrySignIn("ana@example.com").StatusCode == http.StatusOK
	})
	must.Do(t, mesh.TryJoin("trusted", trusted.ID))

	refusesJoin(t, mesh, "leaked", leaked.ID, fault.Denied)
	region.EventuallyRefuses(bob)
	if resp := region.TrySignIn("bob@example.com"); resp.Header.Get("X-Iapmesh-Response") != "blocked" {
		t.Errorf("sign-in of a user who was blocked after the snapshot: got %s, want the response \"blocked\"", resp.Status)
	}
}
