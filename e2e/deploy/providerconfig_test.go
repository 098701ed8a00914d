package deploy_test

import (
	"fmt"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"testing"

	"github.com/iapmesh/iapmesh/e2e/internal/harness"
	"github.com/iapmesh/iapmesh/testkit/must"
	"github.com/iapmesh/iapmesh/testkit/platformtest"
)

// configBlock returns an iapmesh_config block that uses name both as its Terraform label and as its name
// attribute.
func configBlock(name string, documents ...string) string {
	return block("config", name, fmt.Sprintf("name = %q", name),
		"documents = [\n"+strings.Join(documents, ",\n")+"\n]")
}

// routeDocument returns a route on the host NAME.example.com.
func routeDocument(name string, fields ...string) string {
	return fmt.Sprintf("{\nkind = \"Route\"\nname = %q\nhosts = [\"%[1]s.example.com\"]\n"+
		"answer = { status = 200 }\n%s\n}", name, strings.Join(fields, "\n"))
}

// forbidDocument returns a policy that forbids /admin on a route.
func forbidDocument(route string) string {
	return fmt.Sprintf(`{ "kind": "Policy", %s }`, forbidAdmin(route+"-admin", `== Route::"`+route+`"`))
}

func serviceDocument(name string) string { return fmt.Sprintf(`{ kind = "Service", name = %q }`, name) }

// newConfigMesh is like newListMesh, but makes Terraform start faster, for tests that run many commands.
func newConfigMesh(t *testing.T, program string) listMesh {
	t.Helper()
	m := newListMesh(t, program)
	m.tf = m.tf.withFastStartup()
	return m
}

// requireResources checks that the mesh has exactly the wanted resources, apart from its Settings.
func (m listMesh) requireResources(want ...string) {
	m.T.Helper()
	got := strings.Fields(strings.ToLower(m.Run("get", "all", "-o", "name")))
	got = slices.DeleteFunc(got, func(name string) bool { return name == "settings/mesh" })
	slices.Sort(got)
	slices.Sort(want)
	if !slices.Equal(got, want) {
		m.T.Fatalf("resources in the mesh = %v, want %v", got, want)
	}
}

// commitsOf returns the number of configuration commits that are made while steps runs.
func commitsOf(c *harness.CommandLine, steps func()) int {
	c.T.Helper()
	count := func() int { return len(regexp.MustCompile(`(?m)^\d+\.\d+`).FindAllString(c.Run("history"), -1)) }
	before := count()
	steps()
	return count() - before
}

// warnsOnlyOfAccess runs a Terraform command, and checks that it succeeds, that its output contains each
// string in want, and that its only warnings are about who gains or loses access.
func (tf *terraform) warnsOnlyOfAccess(command string, want ...string) {
	tf.t.Helper()
	out, err := tf.try(strings.Fields(command)...)
	expected := strings.Count(out, "Warning: Provider development overrides") +
		strings.Count(out, "Warning: This change ")
	if err != nil || strings.Count(out, "Warning: ") > expected {
		tf.t.Fatalf("terraform %s: got error %v, want success with no warnings except about access changes:\n%s",
			command, err, out)
	}
	tf.checkOutput(command, out, want)
}

const wikiFile = `# The wiki.
kind: Service
name: reader
---
kind: Route
name: wiki
hosts: [wiki.example.com]
answer: {status: 200}
title: Wiki
allow: [{services: [reader]}]
`

func TestTerraformConfigPlanShowsEditsDriftAndErrors(t *testing.T) {
	t.Parallel()
	configPlans(newConfigMesh(t, harness.Binary(t)))
}

func TestReleaseConfigPlansWithOpenTofu(t *testing.T) {
	t.Parallel()
	harness.NeedsReleaseTools(t, "terraform")
	m := newConfigMesh(t, harness.Binary(t))
	m.tf.program = tofuClient().program
	configPlans(m)
}

// configPlans checks what the plan shows for edits, drift and mistakes.
func configPlans(m listMesh) {
	t, tf := m.tf.t, m.tf
	tf.secrets = []string{"s3cret"}
	file := filepath.Join(tf.dir, "wiki.yaml")
	harness.WriteFile(t, file, wikiFile)

	write := func(allowed string, more ...string) {
		shop := routeDocument("shop", `timeout = "60s"`, `api = false`, `allow = [{ services = ["`+allowed+`"] }]`)
		tf.write(block("config", "main", `name = "main"`,
			`files = { "wiki.yaml" = file("wiki.yaml"), "empty.yaml" = "" }`,
			"documents = ["+strings.Join(append(more, shop, serviceDocument(allowed)), ", ")+"]"))
	}

	t.Log("objects and files go into one commit")
	write("ci", forbidDocument("shop"))
	commits := commitsOf(&m.CommandLine, func() {
		tf.warnsOnlyOfAccess("apply -auto-approve", `+ "Route/wiki" = {`, "Who gains access to wiki")
	})
	if commits != 1 {
		t.Errorf("the apply made %d commits, want 1", commits)
	}
	m.requireResources("route/shop", "route/wiki", "service/ci", "service/reader", "policy/shop-admin")
	tf.warnsOnlyOfAccess("plan -detailed-exitcode", "No changes")

	t.Log("a Service that is in use is deleted in the same change as its last reference")
	write("deploy", forbidDocument("shop"))
	harness.ReplaceInFile(t, file, "title: Wiki", "title: Handbook")
	tf.warnsOnlyOfAccess("apply -auto-approve", `~ title = "Wiki" -> "Handbook"`, `~ services = [`,
		"Who gains access to shop: 1 service: service/deploy", "Who loses access to shop: 1 service: service/ci")

	t.Log("a saved plan does not overwrite a later change, even to a document that the plan leaves alone")
	harness.ReplaceInFile(t, file, "title: Handbook", "title: Manual")
	tf.run("plan -out=old")
	m.Run("apply", "-f", m.Write("shop.yaml", `{kind: Route, name: shop, hosts: [shop.example.com], timeout: 1m,
  answer: {status: 200}, title: Theirs, allow: [{services: [deploy]}]}`))
	tf.refuses("apply old", "Route/shop: somebody changed it", "None of its documents were changed")

	t.Log("the plan shows drift field by field")
	m.Run("delete", "policy", "shop-admin")
	tf.run("apply -auto-approve", `- title = "Theirs"`, `+ "Policy/shop-admin" = {`, "reverts revision")
	tf.run("plan -detailed-exitcode", "No changes")

	t.Log("invalid documents are rejected during the plan")
	write("deploy", forbidDocument("shopp"))
	tf.refuses("plan", "The leader rejects the documents", "shopp")
	write("deploy")
	harness.ReplaceInFile(t, file, "services: [reader]", "services: [raeder]")
	tf.refuses("plan", "wiki.yaml:5", "raeder")
	harness.ReplaceInFile(t, file, "services: [raeder]", "anyone: true")
	tf.run("plan", "Warning: Route/wiki becomes public", "Policy/shop-admin has a forbid")

	t.Log("request headers stay out of the plan and the state")
	harness.WriteFile(t, file, wikiFile+"---\n{kind: Route, name: api, hosts: [api.example.com], request_headers: "+
		"{X-Key: s3cret}, tags: {accept: literal_secret}, "+
		"upstreams: [{url: 'http://"+harness.FreeAddress(t)+"'}]}")
	tf.run("apply -auto-approve", `X-Key = "(hidden, SHA-256 `)
	tf.run("plan -detailed-exitcode", "No changes")
	harness.Says(&m.CommandLine, false, "s3cret", "get", "route", "api", "-o", "yaml")

	tf.warnsOnlyOfAccess("destroy -auto-approve", "Who loses access to wiki")
	m.requireResources()
}

func TestTerraformConfigWarnsOfRenamesOnlyIfAccessChanges(t *testing.T) {
	t.Parallel()
	tf := newConfigMesh(t, harness.Binary(t)).tf
	write := func(name, zone, allow string) {
		tf.write(configBlock("main", serviceDocument("ci"), fmt.Sprintf(`{ kind = "Zone", name = %q }`, zone),
			`{ "kind": "Policy", `+forbidAdmin(zone, `in Zone::"`+zone+`"`)+"}",
			fmt.Sprintf(`{ kind = "Route", name = %q, zone = %q, hosts = ["a.example.com"], answer = { status = 200 },
				allow = [{ %s }] }`, name, zone, allow)))
	}

	write("private", "old", `services = ["ci"]`)
	tf.run("apply -auto-approve")

	write("public", "old", "anyone = true")
	tf.run("apply -auto-approve", "Warning: Route/public becomes public")

	write("renamed", "old", "anyone = true")
	tf.saysNothingOf("plan", "becomes public", "This change")
	write("public", "new", "anyone = true")
	tf.saysNothingOf("apply -auto-approve", "has a forbid", "This change")
}

func TestTerraformConfigPlansAndAppliesWithUnknownValues(t *testing.T) {
	t.Parallel()
	configWithUnknownValues(newConfigMesh(t, harness.Binary(t)))
}

func TestReleaseConfigWithUnknownValuesInOpenTofuPlansAndApplies(t *testing.T) {
	t.Parallel()
	harness.NeedsReleaseTools(t, "terraform")
	m := newConfigMesh(t, harness.Binary(t))
	m.tf.program = tofuClient().program
	configWithUnknownValues(m)
}

func configWithUnknownValues(m listMesh) {
	t, tf := m.tf.t, m.tf
	later := func(version int) string {
		return fmt.Sprintf(`
			resource "terraform_data" "profile" { input = %q }
			provider "iapmesh" { profile = terraform_data.profile.output }
			resource "terraform_data" "later" {
				input = { version = %d, service = "ci", rule = { services = ["ci"] }, timeout = "60s", nothing = null,
					document = %s, file = %q }
			}
			locals { later = terraform_data.later.output }
		`, m.Profile, version, serviceDocument("extra"), wikiFile)
	}

	shop := routeDocument("shop", `timeout = local.later.timeout`, `zone = local.later.nothing`,
		`allow = [local.later.rule, { services = [local.later.service], methods = ["read"] }]`)
	open := routeDocument("open", `title = local.later.service`, `allow = [{ anyone = true }]`)

	t.Log("the run that creates the mesh validates the documents whose values are already known")
	tf.write(later(1), configBlock("main", shop, strings.Replace(forbidDocument("shop"), "http.under", "http.undr", 1)))
	tf.refuses("plan", "Invalid Policy/shop-admin", "undr")

	tf.write(later(1), configBlock("main", shop, open, serviceDocument("ci"), forbidDocument("shop")))
	tf.run("apply -auto-approve", "+ timeout = (known after apply)", `+ "shop.example.com"`,
		"Route/open becomes public", "3 added")
	tf.run("plan -detailed-exitcode", "No changes")

	t.Log("a policy is validated even though its route has unknown values")
	tf.write(later(2), configBlock("main", shop, open, serviceDocument("ci"), forbidDocument("shopp")))
	tf.refuses("plan", "The leader rejects the documents", "shopp")

	t.Log("the unknown values turn out to be unchanged, so nothing is committed")
	tf.write(later(2), configBlock("main", shop, open, serviceDocument("ci"), forbidDocument("shop")))
	if n := commitsOf(&m.CommandLine, func() { tf.run("apply -auto-approve", "cannot check all documents") }); n != 0 {
		t.Errorf("the apply made %d commits, want none", n)
	}

	t.Log("a whole document and a file are unknown, and the same run creates a secret and a key")
	upstream := `upstreams = [{ url = "http://` + harness.FreeAddress(t) + `" }]`
	api := `{ kind = "Route", name = "api", hosts = ["api.example.com"], ` + upstream +
		`, secret_headers = { X-Token = iapmesh_secret.token.name } }`
	secret := block("secret", "token", `name = "token"`, `value_wo = "s3cret"`, `value_wo_version = 1`)
	key := block("provisioning_key", "reader", `name = "reader"`, `service = "reader"`, `key_wo_version = 1`,
		`key_wo = ephemeral.iapmesh_provisioning_key.reader.key`, `depends_on = [iapmesh_config.main]`) +
		`ephemeral "iapmesh_provisioning_key" "reader" {}`
	tf.write(later(3), secret, key, block("config", "main", `name = "main"`, `files = { "wiki.yaml" = local.later.file }`,
		"documents = { api = "+api+", more = [local.later.document, null] }"))
	tf.saysNothingOf("apply -auto-approve", "there is no secret")
	m.requireResources("route/api", "route/wiki", "service/extra", "service/reader")
	tf.run("plan -detailed-exitcode", "No changes")

	tf.run("destroy -auto-approve", "5 destroyed")
	m.requireResources()
}

func TestTerraformConfigCanReferenceOtherResourcesInSamePlan(t *testing.T) {
	t.Parallel()
	m := newConfigMesh(t, harness.Binary(t))
	api := `{ kind = "Route", name = "api", hosts = ["api.example.com"], zone = "apps", upstreams = [{ url = "http://` +
		harness.FreeAddress(t) + `" }], secret_headers = { X-Token = iapmesh_secret.token.name },
		allow = [{ services = [iapmesh_service.ci.name] }] }`
	m.tf.write(block("secret", "token", `name = "token"`, `value_wo = "s3cret"`, `value_wo_version = 1`),
		block("service", "ci", `name = "ci"`),
		configBlock("base", `{ kind = "Zone", name = "apps" }`),
		block("config", "apps", `name = "apps"`, "documents = ["+api+"]", `depends_on = [iapmesh_config.base]`))

	m.tf.warnsOnlyOfAccess("apply -auto-approve", "4 added")
	m.requireResources("route/api", "service/ci", "zone/apps")
	m.tf.warnsOnlyOfAccess("destroy -auto-approve", "4 destroyed")
}

func TestTerraformConfigLimitsZoneEditorToHostsOfItsZone(t *testing.T) {
	t.Parallel()
	m, console := startConsoleNode(t)
	m.Write("console-ca.pem", string(m.CA.CertPEM()))
	platform := platformtest.Start(t)
	m.Run("apply", "--wait", "-f", m.Write("mesh.yaml", fmt.Sprintf(ciResources, platform.URL, platform.CA)),
		"-f", m.Write("teams.yaml", fmt.Sprintf(teamResources, platform.URL, platform.CA, harness.FreeAddress(t))))
	tf := newTerraform(t, teams{t, m, console, platform}.signIn(harness.Binary(t), "blog").Env).withFastStartup()

	write := func(first, second string) {
		route := func(name, host string) string {
			return fmt.Sprintf(`{ kind = "Route", name = "blog.%s", zone = "blog", hosts = ["%s.localhost"],
				answer = { status = 200 }, allow = [{ services = ["reader"] }] }`, name, host)
		}
		tf.write(configBlock("blog", route("a", first), route("b", second)))
	}

	write("a.blog", "b.blog")
	tf.warnsOnlyOfAccess("apply -auto-approve", "Who gains access to blog.a")
	write("b.blog", "a.blog")
	tf.warnsOnlyOfAccess("apply -auto-approve", "1 changed")
	tf.warnsOnlyOfAccess("plan -detailed-exitcode", "No changes")

	write("a.shop", "b.blog")
	tf.refuses("plan", "The leader rejects the documents", "*.blog.localhost")

	write("b.blog", "a.blog")
	tf.warnsOnlyOfAccess("destroy -auto-approve", "1 destroyed")
	harness.Says(&m.CommandLine, true, `no route "blog.a"`, "get", "route", "blog.a")
}

// TestTerraformConfigExamplesInManualApply applies the examples in the provider's manual.
func TestTerraformConfigExamplesInManualApply(t *testing.T) {
	t.Parallel()
	if !harness.InOwnNetwork(t) { // the examples name real hosts, which the leader would contact
		return
	}

	m := newConfigMesh(t, harness.Binary(t))
	tf, dir := m.tf, filepath.Join(providerDir, "examples/resources/iapmesh_config")
	example := func(name string) string { return string(must.Get(os.ReadFile(filepath.Join(dir, name)))) }
	m.Run("apply", "-f", m.Write("okta.yaml", assumedProvider))

	must.Do(t, os.Mkdir(filepath.Join(tf.dir, "mesh"), 0o700))
	harness.WriteFile(t, filepath.Join(tf.dir, "mesh", "reader.yaml"), "kind: Service\nname: reader\n")
	tf.write(example("resource-objects.tf"), example("resource-files.tf"))
	tf.run("apply -auto-approve", "2 added")
	m.requireResources("identityprovider/okta", "service/reader", "route/wiki", "route/grafana", "policy/wiki-admin-mfa")
	tf.run("plan -detailed-exitcode", "No changes")
	tf.run("destroy -auto-approve")
	m.Run("apply", "--delete", "identityprovider/okta", "--delete", "settings/mesh", "-f",
		m.Write("placeholder.yaml", "{kind: Zone, name: placeholder}"))

	tf.write(string(must.Get(os.ReadFile("../deploy/terraform/examples/hybrid/access.tf"))), `
		variable "domain" { default = "example.com" }
		variable "issuer" { default = "https://sso.example.com" }
		variable "issuer_ca_file" { default = null }
		variable "client_secret" { default = "s3cret" }
		variable "applications" { default = { wiki = { url = "http://10.1.0.100", region = "eu", group = "staff" } } }
	`)
	tf.run("apply -auto-approve", "2 added")
	m.requireResources("identityprovider/sso", "route/wiki", "zone/placeholder")
	tf.run("plan -detailed-exitcode", "No changes")
	tf.refuses("destroy -auto-approve", "IAPMESH_DESTROY=mesh.test")
	tf.env = append(tf.env, "IAPMESH_DESTROY=mesh.test")
	tf.run("destroy -auto-approve", "2 destroyed")
}

// TestTerraformMovesTheLastRouteOfAZone follows the manual's pattern for configurations that declare each
// zone, policy and route as a separate Terraform resource.
func TestTerraformMovesTheLastRouteOfAZone(t *testing.T) {
	t.Parallel()
	m := newConfigMesh(t, harness.Binary(t))
	file := filepath.Join(providerDir, "examples/resources/iapmesh_policy/resource-mfa.tf")
	example := strings.NewReplacer("identity_providers =", "# ", `groups = ["okta/eng"]`, "anyone = true").Replace(
		withOwnUpstreams(t, string(must.Get(os.ReadFile(file)))))
	guard, route, _ := strings.Cut(example, `resource "iapmesh_route"`)
	route = `resource "iapmesh_route"` + route
	other := strings.ReplaceAll(guard, "handbook", "other")

	m.tf.write(guard, other, route)
	m.tf.run("apply -auto-approve", "5 added")

	m.tf.write(other, strings.NewReplacer("zone.handbook", "zone.other", "policy.handbook", "policy.other").Replace(route))
	m.tf.run("apply -auto-approve", "1 changed, 2 destroyed")
	m.requireResources("route/handbook", "zone/other", "policy/other-admin-mfa")
}
