package deploy_test

import (
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"testing"

	"github.com/iapmesh/iapmesh/e2e/internal/harness"
	"github.com/iapmesh/iapmesh/testkit/must"
)

// exampleSnippet returns a code block from a section of the cloud example's guide.
func exampleSnippet(t *testing.T, section, language string, index int) string {
	t.Helper()
	guide := string(must.Get(os.ReadFile("../deploy/terraform/examples/cloud/README.md")))
	_, text, _ := strings.Cut(guide, "\n## "+section+"\n")
	text, _, _ = strings.Cut(text, "\n## ")

	blocks := regexp.MustCompile("(?s)```"+language+"\n(.*?)```").FindAllStringSubmatch(text, -1)
	if index >= len(blocks) {
		t.Fatalf("section %q of the guide has no %s block with index %d", section, language, index)
	}
	return blocks[index][1]
}

// newExampleWithoutMachines copies the cloud example with the guide's variables. The cloud's API and the
// scripts that log in to machines do nothing.
func newExampleWithoutMachines(t *testing.T) *terraform {
	t.Helper()
	root := t.TempDir()
	env := append(harness.NewCommandLine(t, root, root).Env,
		"PATH="+root+":"+os.Getenv("PATH"), "TF_INPUT=0", "TF_VAR_client_secret=the-client-secret")
	tf := newTerraform(t, env).withFastStartup()
	tf.dir = filepath.Join(root, "examples/cloud")
	tf.secrets = []string{"the-client-secret", "the-private-key"}

	must.Do(t, os.CopyFS(root, os.DirFS("../deploy/terraform")),
		os.Symlink("/bin/true", filepath.Join(root, "cloud-api")),
		harness.Exec("cp", "testdata/example-cloud.tf", tf.dir))
	for name, text := range map[string]string{
		"../../modules/hosts/scripts/mesh.sh": `[ "$1" != "${FAILING:-}" ] || exit 1
			[ "$1" != save_host_key ] ||
			{ mkdir -p "${KEY_FILE%/*}"; echo "ssh-ed25519 AAAA$RANDOM" >"$KEY_FILE"; }`,
		"wait.sh":           "",
		"resize.sh":         `[ "${FAILING:-}" != "resize $NODE" ]`,
		"iapmesh_amd64.deb": "",
		"iapmesh_arm64.deb": "",
		"terraform.tfvars":  exampleSnippet(t, "Deploy", "hcl", 0),
		"a.auto.tfvars":     "package = \"iapmesh_amd64.deb\"\nssh_public_key = \"ssh-ed25519 AAAAkey\\n\"",
	} {
		harness.WriteFile(t, filepath.Join(tf.dir, name), text)
	}
	tf.run("get")
	return tf
}

// exampleEdit changes variables of the cloud example.
type exampleEdit struct {
	name, variables, flags string
	stops, warns           string // part of the expected error or warning; if both are empty, the plan must succeed without a warning
	loses                  string // part of an error that its confirmation must lift
}

func (e exampleEdit) check(t *testing.T, deployed *terraform) {
	t.Helper()
	tf := *deployed
	tf.t = t
	variables := filepath.Join(t.TempDir(), "edit.tfvars")
	harness.WriteFile(t, variables, e.variables)
	command := "plan -lock=false -var-file=" + variables + " " + e.flags

	if e.stops != "" {
		tf.refuses(command, e.stops)
		return
	}
	if e.loses != "" {
		harness.WriteFile(t, variables, e.variables+"\n"+tf.wantLoss(command, e.loses))
	}

	out, err := tf.try(strings.Fields(command)...)
	_, warning, warned := strings.Cut(out, "Warning: Check block assertion")
	if err != nil || warned != (e.warns != "") || !strings.Contains(warning, e.warns) {
		t.Errorf("terraform %s: %v, want success and the warning %q:\n%s", command, err, e.warns, out)
	}
}

func TestTerraformCloudExampleValidatesVariables(t *testing.T) {
	t.Parallel()
	tf := newExampleWithoutMachines(t)

	// The empty acme object must reach the plan, because it is what makes the mesh use Let's Encrypt.
	tf.run("plan", "+ acme = {}", `+ redirect_uri = "https://auth.apps.example.com/.iapmesh/callback"`)

	for _, edit := range []exampleEdit{
		{name: "a preset, a managed zone and every kind of user", variables: `dns_zone = "my-zone"
			oidc = { preset = "google", client_id = "1.apps.googleusercontent.com" }
			allowed_users = ["ana@example.com", "example.org", "group:eng"]`},
		{name: "two regions", variables: `regions = { a1 = "s", b1 = "s" }`, stops: "three to seven regions"},
		{name: "a region's display name", variables: `regions = { "West Europe" = "s", b1 = "s", c1 = "s" }`,
			stops: "without spaces"},
		{name: "a wildcard", variables: `domain = "*.example.com"`, stops: "lower-case DNS name"},
		{name: "another zone", variables: `domain = "apps.myexample.com"`, stops: "inside dns_zone"},
		{name: "an arm64 package", variables: `package = "iapmesh_arm64.deb"`, stops: "ends in _amd64.deb"},
		{name: "a missing package", variables: `package = "other_amd64.deb"`, stops: "no file at other_"},
		{name: "a key's path", variables: `ssh_public_key = "~/.ssh/id.pub"`, stops: "must not be a path"},
		{name: "a private key", stops: "or a private key",
			variables: "ssh_public_key = <<END\n-----BEGIN OPENSSH PRIVATE KEY-----\nthe-private-key\nEND\n"},
		{name: "a bare address", variables: `admin_cidrs = ["203.0.113.10"]`, stops: "as 203.0.113.10/32"},
		{name: "IPv6", variables: `admin_cidrs = ["2001:db8::/64"]`, stops: "no IPv6 addresses"},
		{name: "host bits", variables: `admin_cidrs = ["203.0.113.10/24"]`, stops: "its first address"},
		{name: "a private network", variables: `admin_cidrs = ["192.168.1.0/24"]`, stops: "lock you out"},
		{name: "the whole internet", variables: `admin_cidrs = ["0.0.0.0/0"]`, stops: "API to everyone"},
		{name: "no issuer", variables: `oidc = { client_id = "c" }`, stops: "an issuer that begins with"},
		{name: "a literal secret", stops: "Remove client_secret from oidc",
			variables: `oidc = { preset = "google", client_id = "c", client_secret = "s" }`},
		{name: "an empty secret", variables: `client_secret = ""`, stops: "client_secret is empty"},
		{name: "a wildcard user", variables: `allowed_users = ["*@example.com"]`, stops: "email domains"},
		{name: "an upper-case name", variables: `name = "Mesh"`, stops: "lower-case letters"},
	} {
		t.Run(edit.name, func(t *testing.T) {
			t.Parallel()
			edit.check(t, tf)
		})
	}
}

// TestTerraformCloudExampleRefusesUnsafeEdits checks that an edit is safe, or else that the plan fails.
func TestTerraformCloudExampleRefusesUnsafeEdits(t *testing.T) {
	t.Parallel()
	tf := newExampleWithoutMachines(t)

	// There is no mesh to configure, so the provider's resources are removed.
	access := filepath.Join(tf.dir, "access.tf")
	resources := regexp.MustCompile(`(?ms)^resource "iapmesh_.*?^}$|iapmesh_config\.mesh\.resources, `)
	harness.WriteFile(t, access, resources.ReplaceAllString(string(must.Get(os.ReadFile(access))), ""))
	harness.WriteFile(t, filepath.Join(tf.dir, "override.tf"), `data "iapmesh_disruption" "now" { count = 0 }`)
	tf.run("apply -auto-approve")
	awaitNextSecond(t)

	// A replacement that the module refused must not make the next plan's checks fail.
	refused := *tf
	refused.env = append(slices.Clone(tf.env), "FAILING=retire")
	refused.refuses(`apply -auto-approve -replace=terraform_data.machine["ap-south-1"]`, "provisioner error")
	awaitNextSecond(t)
	exampleEdit{flags: `-replace=terraform_data.machine["eu-west-1"]`}.check(t, tf)
	tf.run("apply -auto-approve")
	awaitNextSecond(t)

	regions := func(eu, us, ap string) string { return "regions = { " + eu + ", " + us + ", " + ap + " }" }
	const eu, us, ap = `eu-west-1 = "t3.small"`, `us-east-1 = "t3.small"`, `ap-south-1 = "t3.small"`
	const largeEU, largeUS, sa = `eu-west-1 = "large"`, `us-east-1 = "large"`, `sa-east-1 = "large"`
	const replaceUS = `-replace=terraform_data.machine["us-east-1"]`

	// A saved plan asks the mesh again before it resizes a machine. A refusal must not count as a resize.
	harness.WriteFile(t, filepath.Join(tf.dir, "resize.tfvars"), regions(largeEU, us, ap))
	tf.run("plan -var-file=resize.tfvars -out=resize.tfplan")
	const showSize = `state show terraform_data.size["eu-west-1"]`
	refused.env = append(slices.Clone(tf.env), "FAILING=resize eu-west-1")
	refused.refuses("apply resize.tfplan", "provisioner error")
	tf.run(showSize, `"t3.small"`)
	awaitNextSecond(t)
	exampleEdit{variables: regions(eu, largeUS, ap)}.check(t, tf)
	tf.run("apply -auto-approve")
	awaitNextSecond(t)

	for _, edit := range []exampleEdit{
		{name: "nothing", flags: "-detailed-exitcode"},
		{name: "resize one machine", variables: regions(largeEU, us, ap)},
		{name: "resize two machines", variables: regions(largeEU, largeUS, ap),
			loses: "one region at a time"},
		{name: "replace one machine", flags: replaceUS},
		{name: "resize one machine and replace another", variables: regions(largeEU, us, ap),
			flags: replaceUS, stops: "stops the machines in eu-west-1, us-east-1"},
		{name: "resize one machine and add a region", variables: regions(largeEU, us, ap+", "+sa)},
		{name: "move one region", variables: regions(eu, us, sa)},
		{name: "move one region and resize another", variables: regions(largeEU, us, sa),
			stops: "one region at a time"},
		{name: "move two regions", variables: regions(eu, `us-west-1 = "s"`, sa), stops: "fewer than two"},
		{name: "a new domain", variables: `domain = "new.example.com"`,
			loses: "register https://auth.new.example.com/.iapmesh/callback"},
		{name: "a second network for administrators",
			variables: `admin_cidrs = ["198.51.100.0/24", "203.0.113.10/32"]`},
		{name: "another network for administrators", variables: `admin_cidrs = ["198.51.100.0/24"]`,
			loses: "Unless this computer's public address is in 198.51.100.0/24"},
		{name: "a new SSH key", variables: `ssh_public_key = "ssh-rsa AAAAnew"`, warns: "Keep both keys"},
		{name: "a new name", variables: `name = "other"`, stops: `Keep name = "iapmesh"`},
		{name: "destroy after an unsafe edit", flags: "-destroy",
			variables: regions(largeEU, largeUS, sa) + "\nname = \"other\""},
	} {
		t.Run(edit.name, func(t *testing.T) {
			t.Parallel()
			edit.check(t, tf)
		})
	}
}
