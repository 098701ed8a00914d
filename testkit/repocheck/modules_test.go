package repocheck_test

import (
	"io/fs"
	"os/exec"
	"path"
	"slices"
	"strings"
	"testing"

	"golang.org/x/mod/modfile"

	"github.com/iapmesh/iapmesh/testkit/must"
)

const ingressModule = "cmd/iapmesh-ingress"

// readModule parses a nested module. Its paths are relative to the repository.
func readModule(dir string) tree {
	found := tree{}
	for src := range must.Get(readTree(must.Get(fs.Sub(repo, dir)))).all {
		src.path, src.dir = path.Join(dir, src.path), path.Join(dir, src.dir)
		found[src.dir] = append(found[src.dir], src)
	}
	return found
}

func requirements(dir string) []*modfile.Require {
	name := path.Join(dir, "go.mod")
	return must.Get(modfile.Parse(name, must.Get(fs.ReadFile(repo, name)), nil)).Require
}

func TestOnlyIngressControllerRequiresKubernetes(t *testing.T) {
	t.Parallel()
	neededByEtcd := []string{"k8s.io/utils", "sigs.k8s.io/yaml"}

	for _, dir := range []string{".", providerModule} {
		for _, r := range requirements(dir) {
			exempt := r.Indirect && slices.Contains(neededByEtcd, r.Mod.Path)
			if matches([]string{"k8s.io/...", "sigs.k8s.io/..."}, r.Mod.Path) && !exempt {
				t.Errorf("%s/go.mod requires %s: move the code that needs it to %s", dir, r.Mod.Path, ingressModule)
			}
		}
	}
}

func TestMakeBuildAndTestSkipIngressController(t *testing.T) {
	t.Parallel()
	if _, err := exec.LookPath("make"); err != nil {
		t.Skip("make is not installed")
	}
	makefiles(t) // so that a change invalidates the cached result

	for line := range strings.Lines(makeScript(t, "build dev test bench race")) {
		if strings.Contains(line, ingressModule) {
			t.Errorf("an everyday make target builds the Ingress controller and its Kubernetes dependencies, want it skipped: %s",
				line)
		}
	}
	if !strings.Contains(makeScript(t, "check"), "go test -C "+ingressModule) {
		t.Error("make check does not run the Ingress controller's tests")
	}
}

func TestIngressControllerFollowsRepositoryRules(t *testing.T) {
	t.Parallel()
	controller := readModule(ingressModule)

	for _, check := range []func(tree) []string{checkNames, checkComments, checkInit, checkSleep} {
		for _, finding := range check(controller) {
			t.Error(finding)
		}
	}
}
