package deploy_test

import (
	"os"
	"path/filepath"
	"strings"
	"testing"

	"github.com/iapmesh/iapmesh/e2e/internal/harness"
	"github.com/iapmesh/iapmesh/internal/testkit/must"
	"github.com/iapmesh/iapmesh/internal/version"
)

// localStateOf returns the file with a state that a release's local module wrote. Never change such a file.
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

// captureLocalState applies the newest release's module, and saves its state without this machine's paths.
func captureLocalState(t *testing.T, release string) {
	t.Helper()
	program := harness.Released(t)
	m := newModule(t, terraformHost(t))
	m.Env = append(m.Env, "TF_VAR_binary="+program)
	must.Do(t, os.RemoveAll(m.Dir))
	must.Do(t, os.CopyFS(m.Dir, os.DirFS(filepath.Join(program, "../../src/deploy/terraform/modules/local"))))

	m.terraform("init")
	m.terraform("apply")
	state := string(must.Get(os.ReadFile(filepath.Join(m.Dir, "terraform.tfstate"))))
	m.terraform("destroy")

	paths := strings.NewReplacer(m.data, "$DATA_DIR", m.Dir, "$MODULE", program, "$BINARY")
	harness.WriteFile(t, localStateOf(release), paths.Replace(state))
}
