package deploy_test

import (
	"os"
	"path/filepath"
	"strings"
	"testing"

	"github.com/iapmesh/iapmesh/e2e/internal/harness"
	"github.com/iapmesh/iapmesh/internal/version"
	"github.com/iapmesh/iapmesh/testkit/must"
)

// localStateOf returns the file with a state that a release's local module wrote. Never change such a file.
// The modules of 0.2 to 0.7 wrote the same resources and attributes as the module of 0.8.
func localStateOf(release string) string { return "testdata/local-state-" + release + ".json" }

// TestLocalModuleKeepsNodesOfEveryReleasedState plans the current module against each sample. Replacing a
// resource would delete a node's data.
func TestLocalModuleKeepsNodesOfEveryReleasedState(t *testing.T) {
	t.Parallel()
	if release := os.Getenv("IAPMESH_NEW_RELEASE"); release != "" { // see docs/contributing/releasing.md
		captureLocalState(t, release)
	}
	if _, err := os.Stat(localStateOf(version.PreviousRelease)); err != nil {
		t.Errorf("add a sample, as docs/contributing/releasing.md describes: %v", err)
	}

	for _, file := range must.Get(filepath.Glob(localStateOf("*"))) {
		t.Run(filepath.Base(file), func(t *testing.T) {
			m := newModule(t, terraformHost(t))
			paths := strings.NewReplacer("$MODULE", m.Dir, "$DATA_DIR", m.data, "$BINARY", harness.Binary(t))
			harness.WriteFile(t, filepath.Join(m.Dir, "terraform.tfstate"),
				paths.Replace(string(must.Get(os.ReadFile(file)))))

			plan := m.terraform("plan")
			inPlace := strings.Contains(plan, "Plan: 0 to add") && strings.Contains(plan, " 0 to destroy")
			if !inPlace && !strings.Contains(plan, "No changes") {
				t.Errorf("the plan creates or destroys resources, want them all kept:\n%s", plan)
			}
		})
	}
}

// TestPreviousLocalModuleRunsCurrentProgram changes only the program, as the documented upgrade does first. The
// unchanged module must create a mesh, and remove a node from it.
func TestPreviousLocalModuleRunsCurrentProgram(t *testing.T) {
	t.Parallel()
	const two = `nodes={a = {region = "eu", port = 28400}, b = {region = "us", port = 28410}`
	m := newReleasedModule(t)

	out := m.terraform("apply", "-var", two+`, c = {region = "ap", port = 28420}}`)
	m.awaitLiveNodes(3)

	out += m.terraform("apply", "-var", two+"}")
	out += m.terraform("destroy", "-var", two+"}")
	if strings.Contains(out, "error:") || strings.Contains(out, "warning:") {
		t.Errorf("a command in the module's scripts failed or warned:\n%s", out)
	}
	m.checkNothingLeft()
}

// newReleasedModule is like newModule, but copies the previous release's module.
func newReleasedModule(t *testing.T) *module {
	t.Helper()
	m := newModule(t, terraformHost(t))
	source := filepath.Join(harness.Released(t), "../../src/deploy/terraform/modules/local")
	must.Do(t, os.RemoveAll(m.Dir), os.CopyFS(m.Dir, os.DirFS(source)))
	m.terraform("init")
	return m
}

// captureLocalState applies the newest release's module, and saves its state without this machine's paths.
func captureLocalState(t *testing.T, release string) {
	t.Helper()
	program := harness.Released(t)
	m := newReleasedModule(t)
	m.Env = append(m.Env, "TF_VAR_binary="+program)

	m.terraform("apply")
	state := string(must.Get(os.ReadFile(filepath.Join(m.Dir, "terraform.tfstate"))))
	m.terraform("destroy")

	paths := strings.NewReplacer(m.data, "$DATA_DIR", m.Dir, "$MODULE", program, "$BINARY")
	harness.WriteFile(t, localStateOf(release), paths.Replace(state))
}
