package deploy_test

import (
	"encoding/json"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"strings"
	"testing"

	"github.com/iapmesh/iapmesh/e2e/internal/harness"
)

// TestEachBuildMethodReportsCorrectVersion builds a copy of the source in the ways that users do, and checks the version that
// each binary reports. TestReleasePackageInstallsUpgradesAndUninstalls covers the packages.
func TestEachBuildMethodReportsCorrectVersion(t *testing.T) {
	t.Parallel()
	if _, err := os.Stat("../.git"); err != nil {
		harness.Lacks(t, "a git repository to copy the source from")
	}

	// Use the project's flags, which let the build cache work, except the flag that stops `go install` from
	// recording the commit.
	shared, err := os.ReadFile("../tools/goflags")
	if err != nil {
		t.Fatal(err)
	}
	flags := strings.TrimSpace(strings.ReplaceAll(string(shared), "-buildvcs=false", ""))

	dir := t.TempDir()
	sh := func(script string) string {
		t.Helper()
		cmd := exec.CommandContext(t.Context(), "sh", "-ec", script)
		cmd.Env = append(os.Environ(), "COPY="+dir, "GOBIN="+filepath.Join(dir, "bin"), "GOFLAGS="+flags,
			"CGO_ENABLED=0", "MAKEFLAGS=", "GIT_CONFIG_GLOBAL="+os.DevNull)
		out, err := cmd.CombinedOutput()
		if err != nil {
			t.Fatalf("script %q failed: %v\n%s", script, err, out)
		}
		return strings.TrimSpace(string(out))
	}

	check := func(build, commit string, modified bool) {
		t.Helper()
		sh(`cd "$COPY"; ` + build)
		var got struct {
			Version, Commit string
			Modified        bool
		}
		if err := json.Unmarshal([]byte(sh(`"$GOBIN/iapmesh" version -o json`)), &got); err != nil {
			t.Fatal(err)
		}
		if got.Commit != commit || got.Modified != modified || strings.HasSuffix(got.Version, "+dirty") != modified ||
			!regexp.MustCompile(`^v(0\.[1-9]|[1-9])`).MatchString(got.Version) {
			t.Errorf("version after %q = %+v, want commit %s, modified %v", build, got, commit, modified)
		}
		want := "iapmesh version " + got.Version + " commit " + commit
		if got := sh(`"$GOBIN/iapmesh" --version`); got != want {
			t.Errorf("%s: --version prints %q, want %q", build, got, want)
		}
	}

	sh(`cd ..; git ls-files -co --exclude-standard | while read -r f; do [ ! -e "$f" ] || echo "$f"; done |
		tar -cf - -T - | tar -xf - -C "$COPY"`)
	check("make build", "unknown", false)

	commit := sh(`cd "$COPY"; git init -q -b main; git add .
		git -c user.name=test -c user.email=test@example.com commit -qm test; git rev-parse HEAD`)
	check("go install -ldflags '-s -w' ./cmd/iapmesh", commit, false)
	check("echo >>README.md; make build", commit, true)
}
