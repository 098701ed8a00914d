package repocheck_test

import (
	"io/fs"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"testing"
	"testing/fstest"

	"github.com/iapmesh/iapmesh/testkit/must"
)

// fakeMake records each target instead of running it, and fails for the target in $FAIL. Like the Makefile, it
// expands `check` to the steps that SKIP does not name.
const fakeMake = `#!/usr/bin/env bash
targets= skip=
for arg; do
	case $arg in SKIP=*) skip=${arg#SKIP=} ;; check) targets=$STEPS ;; -* | [0-9]) ;; *) targets+=" $arg" ;; esac
done
for target in $targets; do
	[[ " $skip " == *" $target "* ]] && continue
	echo "$target" >>targets
	[ "$target" != "$FAIL" ] || exit 1
done
`

// findInRepo returns the first group of a pattern's match in a file of the repository.
func findInRepo(t *testing.T, file, pattern string) string {
	t.Helper()
	match := regexp.MustCompile(pattern).FindSubmatch(must.Get(fs.ReadFile(repo, file)))
	if match == nil {
		t.Fatalf("%s does not match %q", file, pattern)
	}
	return string(match[1])
}

// runCI runs .ci/run with fake tools, and returns the make targets that it called, in order.
func runCI(t *testing.T, failingTarget string, args ...string) ([]string, error) {
	t.Helper()
	cmd := toolCommand(t, "", ".ci/run", args...)
	succeed := &fstest.MapFile{Data: []byte("#!/bin/sh\n"), Mode: 0o700}
	files := fstest.MapFS{
		"README.md": {Data: []byte("make test")},
		"bin/make":  {Data: []byte(fakeMake), Mode: 0o700},

		"bin/go": succeed, "bin/awk": succeed, "bin/dpkg-deb": succeed, "bin/cmp": succeed,
		"tools/prerequisites.sh": succeed, ".build/package/root/usr/bin/iapmesh": succeed,
	}
	if err := os.CopyFS(cmd.Dir, files); err != nil {
		t.Fatal(err)
	}

	cmd.Env = []string{"PATH=" + filepath.Join(cmd.Dir, "bin") + ":" + os.Getenv("PATH"), "FAIL=" + failingTarget,
		"STEPS=" + findInRepo(t, "Makefile", `(?m)^STEPS := (.+)$`)}
	err := cmd.Run()

	return strings.Fields(string(must.Get(os.ReadFile(filepath.Join(cmd.Dir, "targets"))))), err
}

// The tests in this file are not parallel: a script cannot start while another test's fork holds it open for
// writing.
func TestCIAndItsParallelJobsRunEveryCheckOnce(t *testing.T) {
	want := strings.Fields(findInRepo(t, "Makefile", `(?m)^STEPS := (.+)$`) + " deb kubernetes mcp grpc")
	slices.Sort(want)

	whole := must.Get(runCI(t, ""))
	var jobs []string
	for part := range strings.SplitSeq(findInRepo(t, ".github/workflows/check.yml", `part: \[(.+)\]`), ", ") {
		jobs = append(jobs, must.Get(runCI(t, "", part))...)
	}

	for name, got := range map[string][]string{".ci/run": whole, "the jobs of check.yml": jobs} {
		slices.Sort(got)
		if !slices.Equal(got, want) {
			t.Errorf("targets of %s = %q, want %q", name, got, want)
		}
	}
}

func TestCIStopsBeforeSlowSuitesIfLintOrCompatibilityFails(t *testing.T) {
	for _, failing := range []string{"lint", "check-release"} {
		got, err := runCI(t, failing)

		if want := []string{"test", "lint", "check-release"}; err == nil || !slices.Equal(got, want) {
			t.Errorf("with %s failing, .ci/run ran %q and returned %v, want %q and an error", failing, got, err, want)
		}
	}
}
