package console_test

import (
	"net/http"
	"strings"
	"testing"

	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
	"github.com/iapmesh/iapmesh/testkit/nodetest"
	"github.com/iapmesh/iapmesh/testkit/tier"
)

func TestAuditPageFiltersByKeyRefusalAndAdminChange(t *testing.T) {
	t.Parallel()
	tier.Long(t)

	mesh := nodetest.StartWithConsole(t, "eu-west")
	owner := signIn(t, mesh, mesh.In("eu-west"), ana)
	leaked := mesh.UseKey("edge", iapmeshv1.Role_ROLE_PROXY)
	successor := mesh.RotateKey(leaked).ID
	mesh.RevokeKey(leaked, iapmeshv1.Cascade_CASCADE_KEEP)
	if err := mesh.TryJoin("intruder", "edge"); err == nil {
		t.Fatal("a node joined with a revoked key, want the join rejected")
	}

	join := "Key edge (" + leaked + ")"
	for _, path := range []string{"/audit?q=edge", "/audit?key=edge"} {
		page := owner.sees(path, "under the key edge", "Issued key edge", "Rotated key edge", "Revoked key edge",
			join, "--key edge")
		if strings.Contains(page.html, `<p class="note warnbg">`) {
			t.Errorf("%s shows a warning although the result is complete: %s", path, page.text)
		}
	}
	owner.sees("/audit?answer=deny", join, "Tried to join the mesh")
	owner.sees("/audit?answer=admin", "Issued key edge", "Rotated key edge", "Revoked key edge",
		"--kind change")

	page := owner.sees("/keys/"+successor, "1 attempt to join or call with the key was refused")
	if !strings.Contains(page.html, "key=edge") {
		t.Errorf("the key's page does not link to all keys of its name: %s", page.html)
	}
	file := owner.get("/audit.csv?key=edge")
	if !strings.Contains(file.html, ",join,refused,,"+leaked) || strings.Contains(file.html, "INCOMPLETE") {
		t.Errorf("CSV export lacks the refused join or is marked INCOMPLETE:\n%s", file.html)
	}

	page = owner.sees("/audit?answer=signin", `Unknown kind "signin": did you mean "sign_in"?`)
	if !strings.Contains(page.html, `<p class="note warnbg">`) {
		t.Errorf("the message about the unknown kind is not styled as a warning: %s", page.html)
	}
	owner.sees("/audit?region=eu-wset", `Unknown region "eu-wset": did you mean "eu-west"?`)

	node := mesh.Status().Nodes[0].Node.Name
	mesh.IssueKey(node, nil)
	owner.sees("/audit?q="+node, "Search for the key "+node+" instead of the node")
}

func TestAuditPageFindsWhatRowsShowAndKeepsFiltersInItsForm(t *testing.T) {
	t.Parallel()
	tier.Long(t)

	mesh := nodetest.StartWithConsole(t, "eu-west")
	west := mesh.In("eu-west")
	owner, user := signIn(t, mesh, west, ana), west.SignIn(bob)
	user.Poll(west, nodetest.EchoHost, "/first")
	mesh.IssueKey("echo", nil) // a key must not hide the route with its name

	for _, text := range []string{"echo", "echo.localhost", "echo.localhost/first", "GET+echo.localhost/first"} {
		owner.sees("/audit?q="+text, "GET echo.localhost/first", bob)
	}

	// The export button submits the form, so the form must have every filter.
	owner.appliesPreview(owner.submitsForm("/access/resources/Route/echo/delete"))
	owner.sees("/audit?route=echo&q=/first&user="+bob+"&request=12345678&device=a/b&answer=decision").formSays(t, http.StatusOK,
		`<option value="echo" selected>echo (no longer exists)`, `<option value="decision" selected>`,
		`name="user" value="`+bob, `name="request" value="12345678"`, `name="device" value="a/b"`)
	owner.sees("/audit?q=echo.localhost", "GET echo.localhost/first", "echo (no longer exists)")
}
