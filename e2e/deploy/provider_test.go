package deploy_test

import (
	"context"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"runtime"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/iapmesh/iapmesh/e2e/internal/harness"
	"github.com/iapmesh/iapmesh/testkit/must"
)

const providerDir = "../cmd/terraform-provider-iapmesh"

// terraform runs Terraform in a directory, with the provider of this commit.
type terraform struct {
	t       *testing.T
	dir     string
	env     []string
	program string
	secrets []string // strings that must not appear in Terraform's output or files
}

// providerMirror builds the provider once, into a directory in which Terraform finds it.
var providerMirror = sync.OnceValues(func() (string, error) {
	mirror := filepath.Join(os.Getenv(harness.SharedDirVariable), "mirror")
	file := filepath.Join(mirror, "registry.terraform.io/iapmesh/iapmesh/0.0.1", runtime.GOOS+"_"+runtime.GOARCH,
		"terraform-provider-iapmesh_v0.0.1")
	build := exec.Command("go", "build", "-buildvcs=false", "-trimpath", "-ldflags=-s -w", "-o", file, ".")
	build.Dir, build.Env = providerDir, append(os.Environ(), "CGO_ENABLED=0", "GOWORK=off")
	if out, err := build.CombinedOutput(); err != nil {
		return "", fmt.Errorf("build the provider: %w\n%s", err, out)
	}
	return mirror, nil
})

// newTerraform installs the provider as users do: in a filesystem mirror that the Terraform CLI
// configuration points to.
func newTerraform(t *testing.T, env []string) *terraform {
	t.Helper()
	program, err := exec.LookPath("terraform")
	if err != nil {
		harness.Lacks(t, "terraform")
	}

	mirror, err := providerMirror()
	if err != nil {
		t.Fatal(err)
	}

	rc := filepath.Join(t.TempDir(), "terraformrc")
	harness.WriteFile(t, rc, fmt.Sprintf("provider_installation {\n  filesystem_mirror { path = %q }\n}\n", mirror))
	return &terraform{t: t, dir: t.TempDir(), program: program, env: append(slices.Clone(env),
		"TF_CLI_CONFIG_FILE="+rc, "TF_IN_AUTOMATION=1", "CHECKPOINT_DISABLE=1",
		"TF_DISABLE_PLUGIN_TLS=1", "GOGC=400")} // these two save CPU time at each start of the provider
}

// withFastStartup returns a runner that needs no `terraform init`, for tests that run many commands.
// Without it, a short command spends much of its CPU time hashing the provider.
func (tf *terraform) withFastStartup() *terraform {
	programs := must.Get(filepath.Glob(filepath.Join(must.Get(providerMirror()), "*/*/*/*/*/terraform-provider-*")))
	return tf.released(programs[0])
}

func (tf *terraform) try(args ...string) (string, error) {
	ctx, cancel := context.WithTimeout(tf.t.Context(), 15*time.Minute)
	defer cancel()

	cmd := exec.CommandContext(ctx, tf.program, slices.Insert(args, slices.IndexFunc(args,
		func(s string) bool { return s != "state" })+1, "-no-color")...) // the flag must follow the subcommand
	cmd.Dir, cmd.Env = tf.dir, tf.env
	out, err := cmd.CombinedOutput()
	// Terraform wraps its output to the terminal width, so collapse all white space.
	return strings.Join(strings.Fields(strings.ReplaceAll(string(out), "│", "")), " "), err
}

// run runs a Terraform command, and checks that it succeeds and that its output contains each string in
// want.
func (tf *terraform) run(command string, want ...string) {
	tf.t.Helper()
	out, err := tf.try(strings.Fields(command)...)
	if err != nil {
		tf.t.Fatalf("terraform %s: %v\n%s", command, err, out)
	}
	tf.checkOutput(command, out, want)
}

// refuses runs a Terraform command, and checks that it fails and that its output contains each string in
// want.
func (tf *terraform) refuses(command string, want ...string) {
	tf.t.Helper()
	out, err := tf.try(strings.Fields(command)...)
	if err == nil {
		tf.t.Errorf("terraform %s succeeded, want it to fail:\n%s", command, out)
	}
	tf.checkOutput(command, out, want)
}

func (tf *terraform) checkOutput(command, out string, want []string) {
	tf.t.Helper()
	tf.checkNoSecretsLeaked(command, out)
	for _, text := range want {
		if !strings.Contains(out, text) {
			tf.t.Errorf("terraform %s: the output does not contain %q:\n%s", command, text, out)
		}
	}
}

// addExamples copies all of the provider's example files with the given name into the Terraform directory,
// and returns the paths of the copies.
func (tf *terraform) addExamples(name string) (files []string) {
	tf.t.Helper()
	examples, err := filepath.Glob(filepath.Join(providerDir, "examples", "*", "*", name))
	if err != nil || len(examples) == 0 {
		tf.t.Fatalf("found no example files named %s (error: %v), want at least one", name, err)
	}

	for _, from := range examples {
		text, err := os.ReadFile(from)
		if err != nil {
			tf.t.Fatal(err)
		}
		to := filepath.Join(tf.dir, filepath.Base(filepath.Dir(from))+"-"+name)
		harness.WriteFile(tf.t, to, withOwnUpstreams(tf.t, string(text)))
		files = append(files, to)
	}
	return files
}

// withOwnUpstreams replaces an example's upstream addresses with free local addresses. Nodes probe their
// upstreams, and must not contact hosts that do not belong to the test.
func withOwnUpstreams(t testing.TB, example string) string {
	return regexp.MustCompile(`://(10\.[0-9.]+:[0-9]+|127\.0\.0\.1:[0-9]\b)`).ReplaceAllStringFunc(example,
		func(string) string { return "://" + harness.FreeAddress(t) })
}

// TestTerraformProviderManagesExamplesThroughMeshLifecycle applies all examples in the provider's documentation together, and then takes them
// through the lifecycle of a mesh: concurrent edits, imports, invalid changes and destruction.
func TestTerraformProviderManagesExamplesThroughMeshLifecycle(t *testing.T) {
	t.Parallel()
	m := harness.StartMesh(t)
	tf := newTerraform(t, m.Env)
	m.Run("issue", "admin", "terraform", "--role", "owner", "--profile-out", "production") // as in the examples
	m.Run("delete", "route", "billing")                                                    // an example has the same name

	text, err := os.ReadFile(filepath.Join(providerDir, "examples/provider/provider.tf"))
	if err != nil {
		t.Fatal(err)
	}
	harness.WriteFile(t, filepath.Join(tf.dir, "provider.tf"), string(text))
	tf.addExamples("resource.tf")
	tf.run("init")

	withTLS := *tf // users run the provider with plugin TLS enabled
	withTLS.env = append(slices.Clone(tf.env), "TF_DISABLE_PLUGIN_TLS=")
	withTLS.run("validate", "Success")

	// The development mesh has Settings already.
	tf.refuses("apply -auto-approve -target=iapmesh_settings.mesh", "Settings/mesh already exists",
		"terraform import ADDRESS mesh")
	tf.run("import iapmesh_settings.mesh mesh")
	tf.run("apply -auto-approve", "8 added, 1 changed")
	tf.run("plan -detailed-exitcode", "No changes")

	// A route is changed outside Terraform after a plan was saved. The saved plan must not overwrite that
	// change, but a fresh apply does.
	route := filepath.Join(tf.dir, "iapmesh_route-resource.tf")
	harness.ReplaceInFile(t, route, `"30s"`, "\"60s\"\n  api = false\n  tags = {}")
	tf.run("plan -out=old")
	changed := filepath.Join(t.TempDir(), "billing.yaml")
	harness.WriteFile(t, changed, m.Run("get", "route", "billing", "-o", "yaml"))
	harness.ReplaceInFile(t, changed, "max_staleness: 30s", "timeout: 90s")
	m.Run("apply", "-f", changed)
	tf.refuses("apply old", "somebody changed it")
	tf.run("apply -auto-approve", `- timeout = "1m30s" -> null`, `+ max_staleness = "60s"`, "0 added, 1 changed")

	// Importing the resources must change nothing, regardless of how the configuration spells its values.
	if err := os.Remove(filepath.Join(tf.dir, "terraform.tfstate")); err != nil {
		t.Fatal(err)
	}
	imports := tf.addExamples("import-by-string-id.tf")
	tf.run("apply -auto-approve", fmt.Sprintf("%d imported, 0 added, 0 changed", len(imports)))
	tf.run("plan -detailed-exitcode", "No changes")

	harness.ReplaceInFile(t, route, `["okta/finance"]`, `[]`)
	tf.refuses("plan", "allow[0].groups: must not be an empty list")
	harness.ReplaceInFile(t, route, `groups = []`, `groups = ["okta/finance"]`)

	nights := filepath.Join(tf.dir, "iapmesh_policy-resource.tf")
	harness.ReplaceInFile(t, nights, "time.active", "time.activ")
	tf.refuses("plan", "attribute `activ`")
	harness.ReplaceInFile(t, nights, "time.activ", "time.active")

	tf.run("state rm iapmesh_settings.mesh") // the routes of the development mesh need the Settings, so destroy must not delete them
	for _, file := range imports {
		if err := os.Remove(file); err != nil {
			t.Fatal(err)
		}
	}
	// The identity provider names the okta-client secret without a Terraform reference, so Terraform deletes
	// both concurrently.
	harness.WriteFile(t, filepath.Join(tf.dir, "secret.tf"), `resource "iapmesh_secret" "okta" {
		name             = "okta-client"
		value_wo         = "s3cret"
		value_wo_version = 1
	}
	resource "iapmesh_secret" "orders" {
		name             = "orders"
		region           = "us-east"
		routes           = "orders"
		value_wo         = "s3cret"
		value_wo_version = 1
	}`)
	tf.run("apply -auto-approve -target=iapmesh_secret.okta -target=iapmesh_secret.orders", "2 added",
		"region us-east has no proxy")
	tf.run("state rm iapmesh_secret.orders")
	tf.run("import iapmesh_secret.orders orders/us-east/orders")
	tf.run("plan -target=iapmesh_secret.orders", "No changes")

	// The CA file for SSH servers can be read in the same run that creates their route.
	tf.addExamples("data-source-route.tf")
	tf.run("apply -auto-approve -target=data.iapmesh_ssh_ca.build", "1 added")
	tf.run("output iapmesh_ca_pub", strings.TrimSpace(m.Run("ssh-ca", "build")))
	tf.run("destroy -auto-approve", "11 destroyed")
}
