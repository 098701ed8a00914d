package bench_test

import (
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"strconv"
	"strings"
	"testing"
	"time"

	"github.com/iapmesh/iapmesh/e2e/internal/harness"
	"github.com/iapmesh/iapmesh/testkit/must"
)

// cachedLogin returns a configuration directory with a login and a valid token for app.localhost.
func cachedLogin(t testing.TB) string {
	t.Helper()
	config := t.TempDir()
	dir := filepath.Join(config, "iapmesh")
	if err := os.Mkdir(dir, 0o700); err != nil {
		t.Fatal(err)
	}

	for name, content := range map[string]string{
		"login.json": `{"version": 1, "sign_in_host": "app.localhost", "session": "s", "key": "k"}`,
		"tokens.json": fmt.Sprintf(
			`{"version": 1, "session": "s", "hosts": {"app.localhost": {"token": "cached", "expires": %q}}}`,
			time.Now().Add(time.Hour).Format(time.RFC3339)),
	} {
		if err := os.WriteFile(filepath.Join(dir, name), []byte(content), 0o600); err != nil {
			t.Fatal(err)
		}
	}
	return config
}

// printCachedToken runs "iapmesh token" without the test's environment, which may set GOGC.
func printCachedToken(t testing.TB, program, config, godebug string) (cpu time.Duration, stderr string) {
	t.Helper()
	var trace strings.Builder
	cmd := exec.Command(program, "token", "app.localhost")
	cmd.Env = []string{"XDG_CONFIG_HOME=" + config, "GODEBUG=" + godebug}
	cmd.Stderr = &trace

	if out, err := cmd.Output(); err != nil || string(out) != "cached\n" {
		t.Fatalf("%s printed %q, error %v; want the cached token\n%s", cmd, out, err, &trace)
	}
	return cmd.ProcessState.UserTime() + cmd.ProcessState.SystemTime(), trace.String()
}

// Every ssh and kubectl command runs the CLI, and so waits for the initialization of all packages.
func TestCLIPackageInitializationStaysWithinAllocationBudget(t *testing.T) {
	t.Parallel()
	const maxBytes, maxAllocations = 900_000, 1800
	_, trace := printCachedToken(t, harness.Binary(t), cachedLogin(t), "inittrace=1,gctrace=1")

	ourPackage := regexp.MustCompile(`(?m)^init (?:main|github\.com/iapmesh/\S+) .* (\d+) bytes, (\d+) allocs$`)
	bytes, allocations, lines := 0, 0, ""
	for _, match := range ourPackage.FindAllStringSubmatch(trace, -1) {
		bytes += must.Get(strconv.Atoi(match[1]))
		allocations += must.Get(strconv.Atoi(match[2]))
		lines += match[0] + "\n"
	}
	if lines == "" {
		t.Fatalf("the trace lists none of our packages:\n%s", trace)
	}

	if bytes > maxBytes || allocations > maxAllocations {
		t.Errorf("initializing our packages takes %d bytes in %d allocations, want at most %d in %d: "+
			"build patterns and templates with internal/text/lazy, and large tables with sync.OnceValue\n%s",
			bytes, allocations, maxBytes, maxAllocations, lines)
	}

	if strings.Contains(trace, "gc 1 @") {
		t.Error("iapmesh token ran a garbage collection, want none: see cmd/iapmesh/internal/startupgc")
	}
}

// BenchmarkCachedToken reports the user and system CPU time of a whole "iapmesh token" process. If
// IAPMESH_OLD names another binary, the two run in turn, and the benchmark also reports the ratio.
func BenchmarkCachedToken(b *testing.B) {
	program, old, config := harness.Binary(b), os.Getenv("IAPMESH_OLD"), cachedLogin(b)

	var total, oldTotal time.Duration
	for b.Loop() {
		cpu, _ := printCachedToken(b, program, config, "")
		total += cpu
		if old != "" {
			cpu, _ = printCachedToken(b, old, config, "")
			oldTotal += cpu
		}
	}

	b.ReportMetric(1000*total.Seconds()/float64(b.N), "cpu-ms/op")
	if old != "" {
		b.ReportMetric(total.Seconds()/oldTotal.Seconds(), "x-old")
	}
}
