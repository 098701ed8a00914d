package main

import (
	"context"
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"google.golang.org/grpc"

	"github.com/iapmesh/iapmesh/audit"
	"github.com/iapmesh/iapmesh/cluster/profile"
	"github.com/iapmesh/iapmesh/cmd/iapmesh/internal/admincmd"
	"github.com/iapmesh/iapmesh/internal/diag"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
	"github.com/iapmesh/iapmesh/testkit/adminlogin"
	"github.com/iapmesh/iapmesh/testkit/must"
	"github.com/iapmesh/iapmesh/testkit/nodetest"
	"github.com/iapmesh/iapmesh/testkit/scenario"
	"github.com/iapmesh/iapmesh/testkit/tier"
)

// zoneRouteFile writes a file with a route in the zone shop, and returns its path.
func zoneRouteFile(t *testing.T, host string) string {
	t.Helper()
	file := filepath.Join(t.TempDir(), "mesh.yaml")
	must.Do(t, os.WriteFile(file, fmt.Appendf(nil, "{kind: Route, name: shop.web, zone: shop, hosts: [%s], "+
		"identity_providers: [dev], answer: {status: 200}}", host), 0o600))
	return file
}

func (c *commandLine) exitsWith(status int, lines ...string) {
	c.t.Helper()
	for _, line := range lines {
		if _, got := c.run(strings.Fields(line)...); got != status {
			c.t.Errorf("iapmesh %s: exit status = %d, want %d", line, got, status)
		}
	}
}

func TestOnlyForbiddenCommandsAreRecordedAsRefusals(t *testing.T) {
	t.Parallel()
	tier.Long(t)

	const editorEmail = "bob@example.com"
	mesh := nodetest.StartWithConsole(t, "eu-west")
	mesh.SetConsoleRoles("command_line: true, owners: [dev/engineering]")
	mesh.Apply(`{kind: Zone, name: shop, editors: {groups: [dev/finance], hosts: ["*.shop.localhost"],
		identity_providers: [dev]}}`)
	inside, outside := zoneRouteFile(t, "web.shop.localhost"), zoneRouteFile(t, "bank.localhost")

	owner := newCommandLine(t, mesh)
	viewer := &commandLine{t, mesh, filepath.Join(t.TempDir(), "viewer.json")}
	owner.exitsWith(0, "issue admin watcher --role viewer --wait --profile-out "+viewer.profile)
	editor := &commandLine{t, mesh, filepath.Join(t.TempDir(), "editor.json")}
	login := must.Get(adminlogin.New(mesh, mesh.In("eu-west")).Person(t.Context(), editorEmail))
	must.Get(login.Save(editor.profile))

	// A viewer reads everything, and then tries to issue a key.
	for _, objects := range admincmd.ObjectTypes() {
		viewer.run("get", objects.Names[0])
	}
	viewer.exitsWith(0, "status", "get routes", "history", "query audit", "describe node eu-west-1",
		"renew admin")
	for _, line := range []string{"doctor", "verify audit", "diff -f " + outside,
		"trace key bootstrap", "revoke key bootstrap --dry-run --cascade kill", "describe key missing",
		"get recordings"} {
		viewer.run(strings.Fields(line)...)
	}
	viewer.run("issue", "key", "--name", "k", "--grant", "control", "--key-out", filepath.Join(t.TempDir(), "k"))
	got := scenario.RefusalsUntil(t, mesh, "admin/watcher", scenario.IsCall("KeyService/IssueKey"))
	if len(got) != 1 || got[0].Detail["target"] != "k" {
		t.Errorf("want one refusal of the viewer, got %+v", got)
	}

	// An editor works within the zone, and then outside it.
	editor.run("diff", "-f", inside)
	editor.exitsWith(0, "apply --wait -f "+inside, "get routes", "get admins", "history",
		"delete route shop.web")
	editor.run("apply", "-f", outside)
	got = scenario.RefusalsUntil(t, mesh, editorEmail, scenario.IsCall("ConfigService/Apply"))
	if len(got) != 1 || !strings.Contains(got[0].Detail["objects"], "route/shop.web") {
		t.Errorf("want one refusal of the editor, got %+v", got)
	}

	// Signing out is not recorded as a refusal, but using a copy of the profile afterwards is.
	copied := &commandLine{t, mesh, must.Get(login.Save(filepath.Join(t.TempDir(), "copy.json")))}
	editor.exitsWith(0, "admin logout")
	copied.run("get", "routes")
	isRevoked := func(r audit.Record) bool { return r.Cause() == diag.CauseRevoked }
	if got = scenario.RefusalsUntil(t, mesh, editorEmail, isRevoked); len(got) != 2 {
		t.Errorf("want one more refusal of the editor, got %+v", got)
	}

	// A stored profile is refused in the TLS handshake.
	owner.exitsWith(0, "revoke admin watcher --reason stolen --wait")
	client := must.Get(must.Get(profile.Load(viewer.profile)).Dial())
	defer client.Close()
	if err := client.CallNode(t.Context(), "", mesh.In("eu-west").API(), listAdmins); err == nil {
		t.Error("a call with a revoked profile succeeded, want it refused")
	}
	got = scenario.RefusalsUntil(t, mesh, "admin/watcher", isRevoked)
	if r := got[len(got)-1]; r.Detail["call"] != "connect" || r.SourceIP != "127.0.0.1" {
		t.Errorf("record of the revoked profile's use = %+v, want call \"connect\" from 127.0.0.1", r)
	}
}

func listAdmins(ctx context.Context, conn grpc.ClientConnInterface, o ...grpc.CallOption) error {
	_, err := iapmeshv1.NewAdminServiceClient(conn).ListAdmins(ctx, &iapmeshv1.ListAdminsRequest{}, o...)
	return err
}
