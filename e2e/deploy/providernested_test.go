package deploy_test

import (
	"crypto/md5"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"

	"github.com/iapmesh/iapmesh/e2e/internal/harness"
	"github.com/iapmesh/iapmesh/testkit/must"
)

const usesProvider = `
terraform {
  required_providers {
    iapmesh = { source = "iapmesh/iapmesh" }
  }
}
`

// routeWith returns the HCL for a self-contained route with the given extra attributes.
func routeWith(name, attributes string) string {
	return fmt.Sprintf("resource \"iapmesh_route\" %q {\n name = %[1]q\n hosts = [\"%[1]s.example.com\"]\n"+
		" answer = { status = 200 }\n %s\n}\n", name, attributes)
}

// TestTerraformRejectsInvalidConfig needs no mesh, because every case fails during validation or planning.
func TestTerraformRejectsInvalidConfig(t *testing.T) {
	t.Parallel()
	tf := newTerraform(t, harness.NewCommandLine(t, t.TempDir(), t.TempDir()).Env)
	write := func(parts ...string) {
		harness.WriteFile(t, filepath.Join(tf.dir, "main.tf"), usesProvider+strings.Join(parts, "\n"))
	}

	write(routeWith("a", `allow = [{ anyone = true }, { groups = ["okta/a"], method = ["read"] }]`),
		routeWith("b", `upstreams = [{ url = "https://a", client_certificate = { secrett = "x" } }]`),
		routeWith("c", `audit = tomap({ durabel = "before_forward" })`),
		routeWith("d", `deny = [{ groups = "okta/a" }]`),
		routeWith("e", `deny = var.typed`), `variable "typed" { type = list(object({ email = list(string) })) }`,
		`resource "iapmesh_service" "a" {
		   name   = "a"
		   tokens = [{ issuer = "https://a.example.com", claim = { ref = ["main"] } }]
		 }`)
	tf.run("init")
	tf.refuses("validate", `allow[1]: unknown key "method": did you mean "methods"?`,
		`upstreams[0].client_certificate: unknown key "secrett"`, "client_certificate: secret is required",
		`audit: unknown key "durabel"`, "deny[0].groups: must be of type List of String",
		`deny[*]: unknown key "email"`, `tokens[0]: unknown key "claim"`)

	write(`resource "terraform_data" "later" {}`,
		`variable "json" { default = "[{\"anyone\": true, \"path\": [\"/a/\"]}]" }`,
		routeWith("a", `allow = jsondecode(var.json)`),
		routeWith("b", `allow = [{ services = [terraform_data.later.id] }]`+"\n"+
			`deny = [terraform_data.later.output, { emails = [terraform_data.later.id, "*@example.com"] }]`),
		routeWith("c", `deny = [{ groups = ["okta/“a”"] }]`))
	tf.run("validate", "The mesh refuses to create or change this Route") // only a warning, because the mesh may already have these routes
	tf.refuses("plan", `allow[0]: unknown key "path"`, "Error: Invalid deny", `deny[1]: email address "*@example.com"`,
		`deny[0]: group "okta/“a”"`)
}

// nested is a configuration that writes nested attributes in each of the ways that Terraform allows. The
// output of terraform_data.later is unknown in the first plan, and whenever that resource is replaced.
const nested = usesProvider + `
resource "terraform_data" "later" { input = "http://127.0.0.1:1" }

variable "rules" {
  type    = list(object({ ips = optional(set(string)), anyone = optional(bool), paths = optional(list(string)) }))
  default = [{ ips = ["192.0.2.0/24"] }, { anyone = true, paths = ["/admin/"] }]
}

resource "iapmesh_route" "a" {
  name      = "a"
  hosts     = ["a.example.com"]
  upstreams = [{ url = terraform_data.later.output, weight = "2" }, tomap({ url = "http://127.0.0.1:2" })]
  allow     = [{ anyone = true, methods = ["read"], paths = null, ips = [sensitive("198.51.100.7")] }]
  deny      = var.rules
  assertion = { audience = "a.${md5(terraform_data.later.output)}", claim_headers = { X-User = "email" } }
  cors      = terraform_data.later.output == "" ? { origins = ["https://b.example.com"] } : null
  audit     = true ? null : { durable = "before_forward" }
}

output "route" {
  value     = replace(jsonencode(iapmesh_route.a), "/\"[a-z_]+\":null|,/", "") # a release may add attributes, at any depth
  sensitive = true
}
output "methods" { value = iapmesh_route.a.allow[0].methods[0] }
`

const fleetAndMySQL = `
resource "iapmesh_route" "fleet" {
  name  = "fleet"
  hosts = ["*.ssh.example.com"]
  upstreams = [for name in ["web-1", "web-2"] : { server = name, url = "ssh://${name}.localhost:9",
    host_key = "ssh-ed25519 AAAAC3NzaC1lZDI1NTE5AAAAIOMqqnkVzrm0SdG6UOoqKLsabgH5C9okWi0dh2l9GKJl" }]
  ssh                = { personal_accounts = { provider = "dev", domain = "example.com" } }
  identity_providers = ["dev"]
  allow              = [{ authenticated = true, servers = ["web-*"], accounts = ["(own)"] }]
}

resource "iapmesh_route" "shop" {
  name      = "shop"
  hosts     = ["shop.example.com"]
  upstreams = [{ url = "mysql://127.0.0.1:9" }]
  mysql     = { accounts = { reader = "shop-reader" } }
}
`

const usernames = `
resource "iapmesh_identity_provider" "staff" {
  name     = "staff"
  oidc     = { issuer = "https://127.0.0.1:9", client_id = "mesh" }
  username = { claim = "preferred_username" }
}

resource "iapmesh_route" "git" {
  name               = "git"
  hosts              = ["git.example.com"]
  answer             = { status = 200 }
  identity_providers = [iapmesh_identity_provider.staff.name]
  assertion          = { claim_headers = { Remote-User = "username" }, bare_groups = true }
}
`

func TestTerraformAppliesUsernameClaimSettings(t *testing.T) {
	t.Parallel()
	m := harness.StartMesh(t)
	tf := newTerraform(t, append(m.Env, "IAPMESH_PROFILE="+m.Profile))
	harness.WriteFile(t, filepath.Join(tf.dir, "main.tf"), usesProvider+usernames)

	tf.run("init")
	tf.run("apply -auto-approve", "2 added", "they can impersonate each other")
	tf.run("plan -detailed-exitcode", "No changes")
	if got := m.Run("get", "route", "git", "-o", "yaml"); !strings.Contains(got, "bare_groups: true") {
		t.Errorf("the stored route does not contain \"bare_groups: true\":\n%s", got)
	}

	tf.run("destroy -auto-approve", "2 destroyed")
}

// TestTerraformNestedAttributesPlanNoSpuriousChanges writes nested attributes in many ways, and checks that
// the plan shows only real changes.
func TestTerraformNestedAttributesPlanNoSpuriousChanges(t *testing.T) {
	t.Parallel()
	m := harness.StartMesh(t)
	tf := newTerraform(t, append(m.Env, "IAPMESH_PROFILE="+m.Profile))
	file := filepath.Join(tf.dir, "main.tf")
	harness.WriteFile(t, file, withOwnUpstreams(t, nested+routeWith("b", `
		max_staleness      = "7d"
		identity_providers = ["dev"]
		allow              = [{ authenticated = true, mfa = "7d", until = "2099-12-25" }]
		deny               = [{ emails = ["a@example.com"] }]`)+strings.Replace(routeWith("cluster", "kubernetes = {}"),
		"answer = { status = 200 }", `upstreams = [{ url = "https://127.0.0.1:9" }]`, 1)+
		strings.Replace(routeWith("db", `postgres = { accounts = { reader = "orders-reader" } }`),
			"answer = { status = 200 }", `upstreams = [{ url = "postgres://127.0.0.1:9", plaintext = true }]`, 1)+
		strings.Replace(routeWith("build", `ssh = { accounts = ["deploy"], forward = true }`),
			"answer = { status = 200 }", `upstreams = [{ url = "ssh://127.0.0.1:9", host_key = `+
				`"ssh-ed25519 AAAAC3NzaC1lZDI1NTE5AAAAIOMqqnkVzrm0SdG6UOoqKLsabgH5C9okWi0dh2l9GKJl\n" }]`, 1)+fleetAndMySQL))

	tf.run("init")
	tf.run("apply -auto-approve", `+ allow = [ + { + anyone = true + ips = [ + (sensitive value), ]`,
		`+ url = (known after apply)`, `methods = "read"`, "Warning: The mesh reported warnings", "Route/b: a script on")
	tf.run("plan -detailed-exitcode", "No changes")

	if got := m.Run("get", "route", "b", "-o", "yaml"); !strings.Contains(got, "mfa: 168h") {
		t.Errorf("stored route b:\n%s\nwant it to contain \"mfa: 168h\"", got)
	}
	fleet := m.Run("get", "route", "fleet", "-o", "yaml")
	for _, want := range []string{"server: web-2", "web-*", "(own)", "domain: example.com"} {
		if !strings.Contains(fleet, want) {
			t.Errorf("the stored route \"fleet\" does not contain %q:\n%s", want, fleet)
		}
	}

	if got := m.Run("get", "route", "cluster", "-o", "yaml"); !strings.Contains(got, "kubernetes: {}") {
		t.Errorf("the stored route \"cluster\" lost its empty object, want \"kubernetes: {}\":\n%s", got)
	}

	// When a rule is changed outside Terraform, the plan shows only that change.
	changed := filepath.Join(t.TempDir(), "a.yaml")
	harness.WriteFile(t, changed, m.Run("get", "route", "a", "-o", "yaml"))
	harness.ReplaceInFile(t, changed, "read", "write")
	m.Run("apply", "-f", changed)
	tf.run("apply -auto-approve", `~ allow = [ ~ { ~ methods = [ ~ "write" -> "read", ]`, "0 added, 1 changed")

	// After an import, the state holds the mesh's spelling of each value, which can differ from the
	// configuration's.
	tf.run("state rm iapmesh_route.a iapmesh_route.b")
	harness.WriteFile(t, filepath.Join(tf.dir, "import.tf"), "import {\n to = iapmesh_route.b\n id = \"b\"\n}\n")
	tf.run("import iapmesh_route.a a")
	tf.run("apply -auto-approve", "1 imported, 0 added")
	tf.run("apply -auto-approve -replace=terraform_data.later", "1 added, 0 changed, 1 destroyed")
	tf.run("plan -detailed-exitcode", "No changes")
}

// nestedRouteOf02 is what release 0.2 stored for the route of the constant nested. The arguments are the
// addresses of its upstreams, and the hash in its audience.
const nestedRouteOf02 = `{kind: Route, name: a, hosts: [a.example.com],
  upstreams: [{url: "http://%s", weight: 2}, {url: "http://%s"}],
  allow: [{anyone: true, methods: [read], ips: [198.51.100.7]}],
  deny: [{ips: [192.0.2.0/24]}, {anyone: true, paths: [/admin/]}],
  assertion: {audience: a.%s, claim_headers: {X-User: email}}}`

// TestTerraformUpgradesNestedAttributesFromV02 starts from a state that release 0.2 wrote. In that release's
// provider, nested attributes had static types.
func TestTerraformUpgradesNestedAttributesFromV02(t *testing.T) {
	t.Parallel()
	m := harness.StartMesh(t)
	tf := newTerraform(t, append(m.Env, "IAPMESH_PROFILE="+m.Profile))
	file := filepath.Join(tf.dir, "main.tf")

	first, second := harness.FreeAddress(t), harness.FreeAddress(t)
	hash := func(address string) string { return fmt.Sprintf("%x", md5.Sum([]byte("http://"+address))) }
	ownUpstreams := []string{"127.0.0.1:1", first, "127.0.0.1:2", second, hash("127.0.0.1:1"), hash(first)}

	harness.WriteFile(t, filepath.Join(m.Dir, "a.yaml"), fmt.Sprintf(nestedRouteOf02, first, second, hash(first)))
	m.Run("apply", "-f", "a.yaml")
	tf.useState("0.2-nested", ownUpstreams...)
	harness.WriteFile(t, file, strings.NewReplacer(ownUpstreams...).Replace(nested)+
		`output "regions" { value = iapmesh_route.a.upstreams[*].region }`+"\n")

	// Release 0.2 stored the route b, which today's mesh would refuse. So only the state has it here.
	refused := filepath.Join(tf.dir, "refused.tf")
	harness.WriteFile(t, refused, routeWith("b", "identity_providers = [\"dev\"]\n"+`deny = [{ emails = ["*@example.com"] }]`))
	tf.run("init")
	tf.run("plan -detailed-exitcode -refresh=false", "No changes", "The mesh refuses to create or change this Route")
	harness.ReplaceInFile(t, refused, `identity_providers`, "title = \"B\"\nidentity_providers")
	tf.refuses("plan -refresh=false", "Error: Invalid deny", "*@example.com")

	must.Do(t, os.Remove(refused))
	tf.run("state rm iapmesh_route.b")
	tf.run("plan -detailed-exitcode", "No changes")

	harness.ReplaceInFile(t, file, "iapmesh_route.a.upstreams[*].region", "[for u in iapmesh_route.a.upstreams : try(u.region, null)]")
	// The values that are unknown during the plan turn out to be unchanged, so the route is not updated.
	tf.run("apply -auto-approve -replace=terraform_data.later", "1 added, 0 changed, 1 destroyed")

	harness.ReplaceInFile(t, file, `["read"]`, `["read", "POST"]`)
	tf.run("apply -auto-approve", `+ "POST"`, "0 added, 1 changed")
	tf.run("plan -detailed-exitcode", "No changes")
}

// released returns a copy of the Terraform runner that uses the provider binary in the same directory as
// program, such as a released iapmesh binary.
func (tf *terraform) released(program string) *terraform {
	rc := filepath.Join(tf.t.TempDir(), "terraformrc")
	harness.WriteFile(tf.t, rc, fmt.Sprintf("provider_installation {\n  dev_overrides { \"iapmesh/iapmesh\" = %q }\n}\n",
		filepath.Dir(program)))
	return &terraform{t: tf.t, dir: tf.dir, program: tf.program,
		env: append(slices.Clone(tf.env), "TF_CLI_CONFIG_FILE="+rc)}
}
