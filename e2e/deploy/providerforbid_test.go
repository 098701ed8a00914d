package deploy_test

import (
	"context"
	"fmt"
	"net/http"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"github.com/iapmesh/iapmesh/e2e/internal/harness"
	"github.com/iapmesh/iapmesh/testkit/must"
)

// TestTerraformNeverExposesForbiddenPathDuringApply requests a forbidden path continuously while the manual's MFA
// example is created, changed and destroyed. The example's route uses the host of the echo application,
// where Ana has signed in without MFA.
func TestTerraformNeverExposesForbiddenPathDuringApply(t *testing.T) {
	t.Parallel()
	g := newGuardedPaths(t, harness.StartMesh(t))
	tf, ana, region := g.tf, g.Person("ana"), g.In("eu-west")
	ana.SignsIn(region, g.Hosts.Echo)
	g.Run("delete", "route", "echo")

	awaitServed := func(want bool) {
		t.Helper()
		harness.Eventually(t, harness.DoneWithin, fmt.Sprint("the route serves Ana: ", want), func() error {
			if a, err := ana.Tries(region, g.Hosts.Echo, "/"); err != nil || (a.Status == http.StatusOK) != want {
				return fmt.Errorf("status %d, error %w", a.Status, err)
			}
			return nil
		})
	}
	awaitServed(false)

	ctx, stop := context.WithCancel(t.Context())
	statuses := make(chan map[int]int)
	go func() {
		count := map[int]int{}
		for tick := time.Tick(5 * time.Millisecond); ctx.Err() == nil; <-tick {
			a, _ := ana.Tries(region, g.Hosts.Echo, "/admin/users")
			count[a.Status]++
		}
		statuses <- count
	}()
	defer func() {
		stop()
		count := <-statuses
		t.Logf("responses by status: %v", count)
		if count[http.StatusOK] > 0 || count[http.StatusForbidden] == 0 {
			t.Errorf("responses to the forbidden path by status = %v, want no 200 and at least one 403", count)
		}
	}()

	file := filepath.Join(providerDir, "examples/resources/iapmesh_policy/resource-mfa.tf")
	example := strings.NewReplacer("handbook.example.com", g.Hosts.Echo, "iapmesh_identity_provider.okta.name", `"dev"`,
		"okta/eng", "dev/engineering",
		`upstreams          = [{ url = "http://10.0.0.9:8080" }]`, "answer = { status = 200 }",
	).Replace(string(must.Get(os.ReadFile(file))))

	tf.write(strings.Replace(example, ".handbook.name}", ".handbook.name}x", 1))
	tf.refuses("apply -auto-approve", "The leader would reject the change to Policy/handbook-admin-mfa")
	awaitServed(false)

	tf.write(example)
	tf.saysNothingOf("apply -auto-approve", "Warning")
	awaitServed(true)

	// Another application takes over the same Terraform addresses, as happens when the elements of a count
	// list shift.
	tf.write(strings.NewReplacer(`= "handbook`, `= "other`, g.Hosts.Echo, "other.localhost",
		`"/admin"`, `"/settings"`).Replace(example))
	tf.run("apply -auto-approve")
	awaitServed(false)

	tf.write(example)
	tf.run("apply -auto-approve")
	awaitServed(true)

	tf.saysNothingOf("destroy -auto-approve", "Warning")
	awaitServed(false)
}

func TestTerraformValidPlanHasNoWarnings(t *testing.T) {
	t.Parallel()
	tf := newListMesh(t, harness.Binary(t)).tf
	tf.run("init")

	upstream := harness.FreeAddress(t)
	config := func(secret, allow string) []string {
		return []string{
			block("secret", "s", `name = "token"`, `value_wo = "s3cret"`, `value_wo_version = 1`),
			block("service", "ci", `name = "ci"`),
			block("route", "app", `count = 4`, `name = "app-${count.index}"`, `hosts = ["app-${count.index}.example.com"]`,
				`upstreams = [{ url = "http://`+upstream+`" }]`, `secret_headers = { X-Token = `+secret+` }`,
				`allow = [[{ services = [iapmesh_service.ci.name] }, `+allow+`][count.index == 3 ? 1 : 0]]`),
		}
	}

	tf.write(config(`"${iapmesh_secret.s.name}x"`, `{ anyone = true }`)...)
	tf.run("plan", "Warning: Route/app-3 becomes public", "there is no secret tokenx", "2 more similar warnings")

	correct := config("iapmesh_secret.s.name", `{ services = ["ci"] }`)
	tf.write(correct...)
	tf.saysNothingOf("apply -auto-approve", "Warning")

	tf.write(correct[0], strings.ReplaceAll(correct[2], "iapmesh_service.ci.name", `"ci"`))
	tf.run("plan", "The leader would reject the deletion of Service/ci")

	tf.write(correct...)
	tf.saysNothingOf("destroy -auto-approve", "Warning")
}

// With for_each, Terraform plans the deletion of a policy before it plans the routes that depend on it.
func TestTerraformWarnsOfDeletedForbidOnlyIfRouteRemains(t *testing.T) {
	t.Parallel()
	m := newListMesh(t, harness.Binary(t))
	tf := m.tf
	tf.run("init")

	write := func(policies, routes string) {
		tf.write(
			block("zone", "app", `for_each = toset(["a", "b"])`, `name = each.key`),
			block("policy", "app", "for_each = toset("+policies+")", `name = each.key`,
				`cedar = "@id(\"${each.key}\") forbid (principal, action, resource in `+
					`Zone::\"${iapmesh_zone.app[each.key].name}\") when { context.http.under.contains(\"/admin\") };"`),
			block("route", "app", "for_each = toset("+routes+")", `name = each.key`, `zone = each.key`,
				`hosts = ["${each.key}.example.com"]`, `answer = { status = 200 }`, `allow = [{ anyone = true }]`,
				`depends_on = [iapmesh_policy.app]`))
	}
	write(`["a", "b"]`, `["a", "b"]`)
	tf.run("apply -auto-approve")

	write(`["b"]`, `["a", "b"]`)
	out, _ := tf.try("plan") // a warning, or an error if Terraform plans the route after the policy
	tf.checkOutput("plan", out, []string{`allow_public = ["a"]`})

	write(`["b"]`, `["b"]`)
	tf.saysNothingOf("plan", "Warning")

	m.Run("apply", "-f", m.Write("route.yaml", `{kind: Route, name: unmanaged, zone: a, hosts: [u.example.com],
  answer: {status: 200}, allow: [{anyone: true}]}`))
	tf.run("plan", "The leader would reject the change to Policy/a")
}

func TestTerraformPlanAllowsChangingForEachKeyOfRoute(t *testing.T) {
	t.Parallel()
	tf := newListMesh(t, harness.Binary(t)).tf.withFastStartup()
	write := func(keys string) {
		tf.write(block("route", "app", "for_each = toset("+keys+")", `name = each.key`,
			`hosts = ["app.example.com"]`, `answer = { status = 200 }`))
	}
	write(`["old"]`)
	tf.run("apply -auto-approve")

	write(`["old", "new"]`)
	tf.run("plan", "would reject")

	write(`["new"]`)
	tf.saysNothingOf("plan", "would reject")
}

func TestTerraformWarnsOfPublicRouteWithoutDryRun(t *testing.T) {
	t.Parallel()
	// No mesh is running, so the provider cannot make a dry run.
	tf := newTerraform(t, harness.NewCommandLine(t, t.TempDir(), t.TempDir()).Env)

	route := func(name, host, allow string) string {
		return block("route", name, `name = "`+name+`"`, "hosts = ["+host+"]", `answer = { status = 200 }`,
			"allow = "+allow)
	}
	tf.write(`resource "terraform_data" "later" { input = { methods = ["read"] } }`,
		route("known", `"a.example.com"`, `[{ anyone = true }]`),
		route("later", `terraform_data.later.id`, `[{ services = ["ci"] }, { anyone = true }]`),
		route("private", `"c.example.com"`, `[{ services = ["ci"] }, terraform_data.later.output]`))
	tf.run("init")

	tf.run("plan", "Warning: Route/known becomes public", "Warning: Route/later becomes public")
	tf.saysNothingOf("plan", "Route/private becomes public")
}
