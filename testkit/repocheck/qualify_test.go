package repocheck_test

import (
	"bufio"
	"io"
	"io/fs"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"runtime"
	"slices"
	"strings"
	"syscall"
	"testing"
	"testing/fstest"
	"time"
)

// toolCommand returns a command that runs a script from tools/ in an empty project with the given Makefile.
func toolCommand(t *testing.T, makefile, script string, args ...string) *exec.Cmd {
	t.Helper()
	for _, program := range []string{"bash", "make"} {
		if _, err := exec.LookPath(program); err != nil || runtime.GOOS != "linux" {
			t.Skipf("%s needs Linux with %s", script, program)
		}
	}

	source, err := fs.ReadFile(repo, script)
	if err != nil {
		t.Fatal(err)
	}
	dir := t.TempDir()
	files := fstest.MapFS{script: {Data: source}, "Makefile": {Data: []byte(makefile)}}
	if err := os.CopyFS(dir, files); err != nil {
		t.Fatal(err)
	}

	cmd := exec.Command("bash", append([]string{script}, args...)...)
	cmd.Dir, cmd.Env = dir, []string{"PATH=" + os.Getenv("PATH")}
	return cmd
}

// expectLines checks that each pattern matches a whole line of out. A space in a pattern matches any number
// of spaces.
func expectLines(t *testing.T, out []byte, patterns ...string) {
	t.Helper()
	for _, pattern := range patterns {
		if !regexp.MustCompile("(?m)^" + strings.ReplaceAll(pattern, " ", " +") + "$").Match(out) {
			t.Errorf("no line matches %q in:\n%s", pattern, out)
		}
	}
}

func TestQualifyReportsSuiteResultsAndExitStatus(t *testing.T) {
	t.Parallel()
	const makefile = `
PRINT = @printf '%s (0.00s)\n'
e2e-docs:    ; $(PRINT) '--- FAIL: TestA' '    --- FAIL: TestA/x' '--- PASS: TestB'; false
robustness:  ; $(PRINT) '--- PASS: TestA' '    --- SKIP: TestA/x'
chaos:       ; $(PRINT) '--- PASS: TestA' '--- SKIP: TestB' "$$CI $(CHAOS) $(ROBUSTNESS)"
e2e-apps:    ; $(PRINT) '--- PASS: TestA'; echo 'undefined: x' >&2; false
e2e-release: ; @echo 'ok [no tests to run]'
`
	for name, tc := range map[string]struct {
		suites string
		status int
		want   []string
	}{
		"all suites": {"", 1, []string{
			`e2e-docs FAILED \w+ 1 0 .build/qualify/e2e-docs.log TestA/x`,
			`robustness NO TESTS RAN \w+ 0 1 .*`,
			`chaos passed \w+ 1 1 .build/qualify/chaos.log -`,
			`e2e-apps FAILED .*`, `undefined: x`,
			`e2e-release NO TESTS RAN .*`,
		}},
		"one suite":     {"chaos", 0, []string{`--- PASS: TestA .*`, `chaos passed .*`}},
		"only skips":    {"robustness chaos", 1, nil},
		"unknown suite": {"chaos e2e", 2, []string{`qualify: unknown suite "e2e"; choose from: .*chaos.*`}},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			cmd := toolCommand(t, makefile, "tools/qualify.sh", strings.Fields(tc.suites)...)
			out, err := cmd.CombinedOutput()
			if cmd.ProcessState.ExitCode() != tc.status {
				t.Errorf("qualify.sh: got %v, want exit status %d:\n%s", err, tc.status, out)
			}
			expectLines(t, out, tc.want...)

			log, err := os.ReadFile(filepath.Join(cmd.Dir, ".build/qualify/chaos.log"))
			if tc.status != 2 {
				expectLines(t, log, "true 10m 10m .*")
			} else if err == nil {
				t.Error("the chaos suite ran despite the usage error, want no suite to run")
			}
		})
	}
}

func TestQualifyStopsWhenInterrupted(t *testing.T) {
	t.Parallel()
	cmd := toolCommand(t, "chaos: ; @sleep 600 & echo '--- PASS: TestA (0.00s)'; wait",
		"tools/qualify.sh", "chaos", "e2e-docs")

	// Every process inherits the pipe as an extra file, so EOF means that all of them have exited.
	r, w, err := os.Pipe()
	if err != nil {
		t.Fatal(err)
	}
	defer r.Close()
	r.SetReadDeadline(time.Now().Add(2 * time.Minute))

	cmd.Stdout, cmd.ExtraFiles = w, []*os.File{w}
	if err := cmd.Start(); err != nil {
		t.Fatal(err)
	}
	w.Close()

	for lines := bufio.NewScanner(r); !strings.HasPrefix(lines.Text(), "--- PASS"); {
		if !lines.Scan() {
			t.Fatalf("the output ended before the suite's first PASS line: %v", lines.Err())
		}
	}
	cmd.Process.Signal(syscall.SIGTERM) // SIGINT is ignored if the tests run as a background job

	out, err := io.ReadAll(r)
	if err != nil {
		t.Fatalf("child processes are still running after SIGTERM, want all of them to exit: %v", err)
	}
	if err := cmd.Wait(); cmd.ProcessState.ExitCode() != 130 {
		t.Errorf("qualify.sh after SIGTERM: got %v, want exit status 130", err)
	}
	expectLines(t, out, "chaos INTERRUPTED .*", "e2e-docs not run .*")
}

func TestEverySuiteHasPrerequisitesAndWeeklyJob(t *testing.T) {
	t.Parallel()
	find := func(file, pattern string) string {
		text, err := fs.ReadFile(repo, file)
		match := regexp.MustCompile(pattern).FindSubmatch(text)
		if match == nil {
			t.Fatalf("%s does not match %q: %v", file, pattern, err)
		}
		return string(match[1])
	}
	list := func(targets ...string) (string, error) {
		args := append([]string{"--list"}, targets...)
		out, err := toolCommand(t, "", "tools/prerequisites.sh", args...).CombinedOutput()
		return string(out), err
	}

	suites := strings.Fields(find("tools/qualify.sh", `all=\((.+?)\)`))
	jobs := strings.Split(find(".github/workflows/qualify.yml", `suite: \[(.+)\]`), ", ")
	if !slices.Equal(suites, jobs) {
		t.Errorf("make qualify runs %q, but the workflow runs %q", suites, jobs)
	}

	want, err := list(suites...)
	if err != nil {
		t.Fatalf("prerequisites.sh --list for all suites: %v: %s", err, want)
	}
	if got, err := list("qualify"); err != nil || got != want {
		t.Errorf("packages for the qualify target = %q (error: %v), want %q", got, err, want)
	}
	if out, err := list("nothing"); err == nil {
		t.Errorf("prerequisites.sh accepted an unknown target, want an error: %s", out)
	}
}
