package deploy_test

import (
	"fmt"
	"net/http"
	"os/exec"
	"path/filepath"
	"regexp"
	"strings"
	"testing"

	"github.com/iapmesh/iapmesh/e2e/internal/harness"
	"github.com/iapmesh/iapmesh/node/resource"
	"github.com/iapmesh/iapmesh/testkit/must"
)

// failedDeletionFixture is for tests in which Terraform fails to delete a resource. Its routes are paths on
// the echo application's host, and allow Ana's requests unless a policy forbids them.
type failedDeletionFixture struct {
	guardedPaths
	awaitStatus func(status int, paths ...string) // waits until Ana's requests to all paths get this status
}

func newFailedDeletionFixture(t *testing.T) failedDeletionFixture {
	t.Helper()
	g := newGuardedPaths(t, harness.StartMesh(t))
	g.tf = g.tf.withFastStartup()
	ana, region := g.Person("ana"), g.In("eu-west")
	ana.SignsIn(region, g.Hosts.Echo)

	return failedDeletionFixture{g, func(status int, paths ...string) {
		t.Helper()
		harness.Eventually(t, harness.DoneWithin, fmt.Sprint("Ana gets ", status), func() error {
			for _, path := range paths {
				if a, err := ana.Tries(region, g.Hosts.Echo, path); err != nil || a.Status != status {
					return fmt.Errorf("%s: status %d, error %w", path, a.Status, err)
				}
			}
			return nil
		})
	}}
}

func (f failedDeletionFixture) app(name string, lines ...string) string {
	return f.route(name, name, "/"+name, append(lines, `allow = [{ authenticated = true }]`)...)
}

const inAdminPath = `context.http.path like "*/admin"`

func forbidStatement(id, scope, condition string) string {
	return fmt.Sprintf("@id(%q) forbid (principal, action, resource %s) when { %s };\n", id, scope, condition)
}

func policyBlock(name, cedar string, lines ...string) string {
	return block("policy", name, append(lines, fmt.Sprintf("name = %q\ncedar = <<-EOT\n%sEOT", name, cedar))...)
}

func (f failedDeletionFixture) applyFile(text string) {
	f.T.Helper()
	file := filepath.Join(f.Dir, "outside.yaml")
	harness.WriteFile(f.T, file, text)
	f.Run("apply", "-f", file)
}

// pin makes the deletion of the routes fail, by creating a policy outside Terraform that references them.
func (f failedDeletionFixture) pin(routes ...string) (unpin func()) {
	f.T.Helper()
	var cedar string
	for _, route := range routes {
		cedar += forbidStatement("pin-"+route, fmt.Sprintf("== Route::%q", route), `context.http.path like "*/pinned"`)
	}
	f.applyFile(fmt.Sprintf("{kind: Policy, name: pin, cedar: %q}", cedar))
	return func() { f.Run("delete", "policy", "pin") }
}

// fails runs a Terraform command that must fail, and returns the last `iapmesh apply --delete` command that
// its output recommends.
func (f failedDeletionFixture) fails(command string, want ...string) string {
	f.T.Helper()
	out, err := f.tf.try(strings.Fields(command)...)
	f.tf.checkOutput(command, out, want)

	printed := regexp.MustCompile(`iapmesh apply( --delete \S+)+`).FindAllString(out, -1)
	if err == nil || len(printed) == 0 || strings.Contains(out, "ACCESS MAY BE OPEN") {
		f.T.Fatalf("terraform %s: got error %v, want a failure that recommends an iapmesh command and does not say that access may be open:\n%s",
			command, err, out)
	}
	return printed[len(printed)-1]
}

func (f failedDeletionFixture) shell(command string) {
	f.T.Helper()
	cmd := exec.CommandContext(f.T.Context(), "sh", "-c", `iapmesh() { "$0" "$@"; }; `+command, harness.Binary(f.T))
	cmd.Env = f.tf.env
	if out, err := cmd.CombinedOutput(); err != nil {
		f.T.Fatalf("shell command %q failed: %v\n%s", command, err, out)
	}
}

func (f failedDeletionFixture) checkDeleted(names ...string) {
	f.T.Helper()
	all := strings.ToLower(f.Run("get", "all", "-o", "name")) + "\n"
	for _, name := range names {
		if strings.Contains(all, name+"\n") {
			f.T.Errorf("the mesh still has %s, want it deleted", name)
		}
	}
}

func TestTerraformRestoresZoneForbidPolicy(t *testing.T) {
	t.Parallel()
	f := newFailedDeletionFixture(t)
	tf := f.tf

	write := func(zones, zoneOfPay string, more ...string) {
		each := "for_each = toset(" + zones + ")"
		tf.write(append(more, block("zone", "z", each, "name = each.key"),
			block("policy", "admin", each, `name = "${each.key}-admin"`, "cedar = <<-EOT\n"+
				forbidStatement("${each.key}", `in Zone::"${iapmesh_zone.z[each.key].name}"`, inAdminPath)+"EOT"),
			f.app("wiki", `zone = iapmesh_zone.z["eng"].name`, "depends_on = [iapmesh_policy.admin]"),
			f.app("pay", `zone = iapmesh_zone.z["`+zoneOfPay+`"].name`, "depends_on = [iapmesh_policy.admin]"))...)
	}
	write(`["eng", "money"]`, "money",
		policyBlock("unrelated", forbidStatement("unrelated", `== Route::"echo"`, inAdminPath)))
	tf.run("apply -auto-approve")
	f.awaitStatus(http.StatusForbidden, "/pay/admin", "/admin")

	// Terraform tries to delete the zone before it moves the route, and fails. The second apply must report
	// the restored policy too, although that apply did not delete it.
	write(`["eng"]`, "eng")
	for range 2 {
		f.fails("apply -auto-approve", "Zone/money is still in use", "has restored Policy/money-admin.",
			"iapmesh apply --delete zone/money --delete policy/money-admin")
		f.awaitStatus(http.StatusOK, "/pay", "/admin")
		f.awaitStatus(http.StatusForbidden, "/pay/admin")
	}

	// Terraform adopts the restored policy when its block is added back.
	write(`["eng", "money"]`, "money")
	tf.run("apply -auto-approve", "Terraform adopts it", "1 added, 0 changed, 0 destroyed")

	write(`["eng"]`, "eng")
	command := f.fails("apply -auto-approve")
	f.applyFile(strings.Replace(f.Run("get", "route", "pay", "-o", "yaml"), "zone: money", "zone: eng", 1))
	f.shell(command)
	tf.run("plan -detailed-exitcode", "No changes")
	f.awaitStatus(http.StatusForbidden, "/pay/admin")
	tf.run("destroy -auto-approve")

	// A destroy right after the failure deletes the restored policy with its zone.
	write(`["eng", "money"]`, "money")
	tf.run("apply -auto-approve")
	write(`["eng"]`, "eng")
	f.fails("apply -auto-approve")
	tf.run("destroy -auto-approve", "Policy/money-admin was restored after a failed deletion",
		"One atomic change deleted Zone/money, Policy/money-admin")
	f.checkDeleted("zone/money", "zone/eng", "policy/money-admin", "policy/eng-admin", "route/pay")
}

func TestTerraformRestoresRouteForbidPolicies(t *testing.T) {
	t.Parallel()
	f := newFailedDeletionFixture(t)
	tf := f.tf

	forbidAdminOn := func(route string) string {
		return forbidStatement(route, `== Route::"${iapmesh_route.`+route+`.name}"`, inAdminPath)
	}

	t.Log("the deletions of two routes that share a policy fail concurrently")
	tf.write(f.app("a"), f.app("b"), policyBlock("both", forbidAdminOn("a")+forbidAdminOn("b")))
	tf.run("apply -auto-approve")
	unpin := f.pin("a", "b")
	command := f.fails("destroy -auto-approve", "--delete route/a --delete route/b --delete policy/both",
		"--delete route/b --delete route/a --delete policy/both")
	f.awaitStatus(http.StatusForbidden, "/a/admin", "/b/admin")
	unpin()
	f.shell(command)
	tf.run("destroy -auto-approve")
	f.checkDeleted("route/a", "route/b", "policy/both")

	t.Log("the policy also names a route and a Service that are deleted, and has a permit")
	tf.write(f.app("a"), f.app("b"), f.route("c", "c", "/c", onlyFinance), block("service", "s", `name = "job"`),
		policyBlock("mixed", forbidStatement("only-a", "", `resource == Route::"a" && context.http.path == "/b"`)+
			forbidStatement("both", "", `resource in [Route::"a", Route::"b"] && `+inAdminPath)+
			`@id("job") forbid (principal == Service::"job", action, resource == Route::"b");`+"\n"+
			`@id("permit") permit (principal in Group::"dev/engineering", action, resource == Route::"c");`+"\n",
			"depends_on = [iapmesh_route.a, iapmesh_route.b, iapmesh_route.c, iapmesh_service.s]"))
	tf.run("apply -auto-approve")
	f.awaitStatus(http.StatusOK, "/c")
	unpin = f.pin("b")
	tf.write(f.route("c", "c", "/c", onlyFinance))
	f.fails("apply -auto-approve", "Policy/mixed was restored in a different form",
		"iapmesh apply --delete route/b --delete policy/mixed")
	f.awaitStatus(http.StatusForbidden, "/b/admin", "/c")
	f.awaitStatus(http.StatusOK, "/b", "/admin")
	unpin()
	tf.run("apply -auto-approve", "One atomic change deleted Route/b, Policy/mixed")

	t.Log("a replacement deletes the route, and the policy is replaced with it")
	tf.write(f.app("a"), policyBlock("a", forbidAdminOn("a")))
	tf.run("apply -auto-approve")
	unpin = f.pin("a")
	f.fails("apply -auto-approve -replace=iapmesh_route.a -replace=iapmesh_policy.a", "has restored Policy/a.")
	f.awaitStatus(http.StatusForbidden, "/a/admin")
	tf.run("apply -auto-approve", "1 added, 0 changed, 0 destroyed")
	unpin()

	t.Log("the route gets a new name and address, and a new policy takes the old policy's name and ID")
	unpin = f.pin("a")
	tf.write(f.app("b"), strings.Replace(policyBlock("a", forbidStatement("a", `== Route::"b"`, inAdminPath),
		"depends_on = [iapmesh_route.b]"), `"a" {`, `"new" {`, 1))
	command = f.fails("apply -auto-approve", "has restored Policy/a-restored-")
	f.awaitStatus(http.StatusForbidden, "/a/admin", "/b/admin")
	unpin()
	// An earlier command deleted the same route, so deleting it again reverts Terraform's change.
	f.shell(command + " $(" + command + " 2>&1 | grep -o -- '--allow-revert [0-9.]*')")
	tf.run("destroy -auto-approve")
	f.checkDeleted("route/a", "route/b", "policy/a")
}

func TestTerraformRestoresForbidPolicyDeletedAfterFailure(t *testing.T) {
	t.Parallel()
	f := newFailedDeletionFixture(t)

	// The deletions of the route and of the policy "late" have no dependency, so a provisioner delays the
	// policy's deletion until the route's deletion has failed. It detects that moment by waiting until the
	// policy "early" is restored.
	wait := fmt.Sprintf(`resource "terraform_data" "wait" {
		depends_on = [iapmesh_policy.late]
		provisioner "local-exec" {
			when    = destroy
			command = "until %[1]s get policy early -o yaml | grep -q restored-; do sleep 0.2; done"
		}
	}`, harness.Binary(t))
	f.tf.write(f.app("a"), wait,
		policyBlock("early", forbidStatement("early", `== Route::"${iapmesh_route.a.name}"`, inAdminPath)+
			`@id("permit") permit (principal in Group::"dev/finance", action, resource == Route::"a");`+"\n"),
		policyBlock("late", forbidStatement("late", "", `context.http.path like "*/late"`)))
	f.tf.run("apply -auto-approve")
	f.pin("a")

	f.fails("destroy -auto-approve", "Policy/late was restored", "Its forbids also protect Route/",
		"--delete route/a --delete policy/early --delete policy/late")
	f.awaitStatus(http.StatusForbidden, "/a/admin", "/a/late")
}

func TestTerraformReportsFailedForbidPolicyRestore(t *testing.T) {
	t.Parallel()
	f := newFailedDeletionFixture(t)

	cedar := forbidStatement("admin", `== Route::"a"`, inAdminPath) +
		`@id("permit") permit (principal in Group::"dev/finance", action, resource == Route::"a");` + "\n"
	f.tf.write(f.app("a"), policyBlock("p", cedar, "depends_on = [iapmesh_route.a]"))
	f.tf.run("apply -auto-approve")

	// This policy blocks the deletion, and has the ID that the restored forbid would get.
	hash := must.Get(resource.Parse("p", fmt.Appendf(nil, "{kind: Policy, name: p, cedar: %q}", cedar)))[0].Hash
	f.applyFile(fmt.Sprintf("{kind: Policy, name: pin, cedar: %q}", forbidStatement(
		fmt.Sprintf("1-admin-restored-%x", hash[:3]), `== Route::"a"`, `context.http.path like "*/pinned"`)))

	f.tf.refuses("destroy -auto-approve", "Route/a is still in use",
		"Error: ACCESS MAY BE OPEN: cannot restore Policy/p", "is already in use", inAdminPath)
}
