package deploy_test

import (
	"os"
	"path/filepath"
	"regexp"
	"strings"
	"testing"

	"github.com/iapmesh/iapmesh/e2e/internal/harness"
	"github.com/iapmesh/iapmesh/testkit/must"
)

func TestTerraformConfigRefusesEmptyFilesThatDeleteResources(t *testing.T) {
	t.Parallel()
	m := newConfigMesh(t, harness.Binary(t))
	tf := m.tf
	harness.WriteFile(t, filepath.Join(tf.dir, "wiki.yaml"), forbidDocument("wiki"))
	harness.WriteFile(t, filepath.Join(tf.dir, "blank.yaml"), "# Nothing yet.\n")

	const noDocuments = "has no documents"
	documents := "documents = [" + routeDocument("wiki", "") + "]"
	files := func(pattern string) string {
		return `files = { for name in fileset(path.module, "` + pattern + `") : name => file(name) }`
	}
	write := func(arguments ...string) {
		tf.write(block("config", "main", append(arguments, `name = "main"`)...))
	}

	t.Log("a files argument that never had a document causes no warning when a resource is deleted")
	write(strings.Replace(documents, "[", "["+serviceDocument("ci")+",", 1), files("none/*.yaml"))
	tf.saysNothingOf("apply -auto-approve", noDocuments)
	write(documents, files("none/*.yaml"))
	tf.saysNothingOf("apply -auto-approve", noDocuments)

	write(documents, files("wiki.yaml"))
	tf.run("apply -auto-approve")
	m.requireResources("route/wiki", "policy/wiki-admin")

	t.Log("the plan fails if files has lost its documents")
	for _, pattern := range []string{"mistyped/*.yaml", "blank.yaml"} {
		write(documents, files(pattern))
		tf.refuses("apply -auto-approve", "Error: files "+noDocuments, "Policy/wiki-admin")
	}
	m.requireResources("route/wiki", "policy/wiki-admin")

	t.Log("an argument that is removed or explicitly empty causes a warning")
	write(documents)
	tf.run("plan", "Warning: files "+noDocuments, "It deletes Policy/wiki-admin.")
	write("documents = []", `files = { "zone.yaml" = "{kind: Zone, name: other}" }`)
	tf.run("plan", "Warning: documents "+noDocuments, "Route/wiki")

	t.Log("the documented way to delete everything causes no warning")
	write("documents = []")
	tf.saysNothingOf("apply -auto-approve", noDocuments)
	m.requireResources()
}

func TestTerraformConfigWarnsOncePerCommand(t *testing.T) {
	t.Parallel()
	tf := newListMesh(t, harness.Binary(t)).tf
	tf.run("init")

	warnsOnce := func(command string, texts ...string) {
		t.Helper()
		out, err := tf.try(strings.Fields(command)...)
		if err != nil || strings.Contains(out, "similar warning") {
			t.Fatalf("terraform %s: got error %v, want success with no repeated warnings:\n%s", command, err, out)
		}

		for _, text := range texts {
			if n := strings.Count(out, text); n != 1 {
				t.Errorf("terraform %s says %q %d times, want once:\n%s", command, text, n, out)
			}
		}
	}

	// Validation warns about the timeout, and the leader's dry run about the rule.
	public := routeDocument("wiki", "allow = [{ anyone = true }]", `timeout = "0s"`)
	tf.write(configBlock("main", public, forbidDocument("wiki")))
	warnsOnce("plan", "Warning: Route/wiki becomes public", "the default applies")
	warnsOnce("apply -auto-approve", "Warning: Route/wiki becomes public", "the default applies")

	tf.write(configBlock("main", strings.Replace(public, "true", `true, paths = ["/public/"]`, 1)))
	warnsOnce("plan -refresh=false -out=saved", "no longer denied by wiki-admin")
	warnsOnce("apply saved", "no longer denied by wiki-admin")
	warnsOnce("destroy -auto-approve", "Who loses access to wiki")
}

// TestReleaseConfigErrorSuggestsRepairForStoppedMesh runs the repair command that the provider's error
// suggests. That error takes a minute to appear, so the test is not part of `make e2e`.
func TestReleaseConfigErrorSuggestsRepairForStoppedMesh(t *testing.T) {
	t.Parallel()
	harness.NeedsReleaseTools(t, "terraform")
	m := newListMesh(t, harness.Binary(t))
	tf := m.tf

	// The module stands in for the hosts module, whose profile output configures the provider.
	must.Do(t, os.Mkdir(filepath.Join(tf.dir, "nodes"), 0o700))
	harness.WriteFile(t, filepath.Join(tf.dir, "nodes", "main.tf"), `
		resource "terraform_data" "rollout" {}
		output "profile" {
		  value      = "`+m.Profile+`"
		  depends_on = [terraform_data.rollout]
		}`)
	tf.write(`module "mesh" { source = "./nodes" }`, `provider "iapmesh" { profile = module.mesh.profile }`,
		configBlock("main", serviceDocument("ci")), `resource "iapmesh_secret" "token" {
		  name             = "token"
		  value_wo         = "text"
		  value_wo_version = 1
		}`)
	tf.run("init")
	tf.run("apply -auto-approve")

	m.Nodes[0].Stop()
	out, err := tf.try("plan")
	repairs := regexp.MustCompile(`terraform (apply -target=\S+ -replace=\S+)`).FindAllStringSubmatch(out, -1)
	if err == nil || len(repairs) != 2 {
		t.Fatalf("terraform plan: got error %v and %d repair commands, want a failure with one for each of the 2 resources:\n%s",
			err, len(repairs), out)
	}
	tf.run(repairs[0][1]+" -auto-approve", "1 added, 0 changed, 1 destroyed")
}
