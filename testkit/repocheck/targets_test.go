package repocheck_test

import (
	"fmt"
	"io/fs"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"testing"
	"testing/fstest"

	"github.com/iapmesh/iapmesh/testkit/must"
)

// outerTargets run the tests that CI leaves out, because they need more programs or more time.
var outerTargets = []string{
	"e2e-apps e2e-release e2e-docs docs-pictures chaos bench-peers bench-audit bench-users bench-routes bench-mesh",
	"bench-mesh SITES=1",
	"bench-distance bench-idle bench-ingress bench-joins bench-terraform",
}

// childProcesses lists test functions that are not real tests, but helper programs that another test
// starts.
var childProcesses = []string{"TestBareReverseProxy"}

// TestEveryTestIsRunByMakeTarget compares the tests in the source with the commands that make would run. CI
// must run each test, and a long test only once. A test that skips itself without an environment variable
// needs a target that both sets the variable and selects the test.
func TestEveryTestIsRunByMakeTarget(t *testing.T) {
	t.Parallel()
	if _, err := exec.LookPath("make"); err != nil {
		t.Skip("make is not installed")
	}
	makefiles(t) // so that a change invalidates the cached result

	ci, all := dryRun(t, "check"), dryRun(t, "test-all")
	var outer []testCommand
	for _, targets := range outerTargets {
		outer = append(outer, dryRun(t, targets)...)
	}

	for _, test := range findTests(must.Get(readTree(repo))) {
		if slices.Contains(childProcesses, test.name) {
			continue
		}
		if finding := checkTargets(test, ci, outer); finding != "" {
			t.Errorf("package %s: test %s %s", test.dir, test.name, finding)
		}
		if test.mark != "" && countRuns(test, all) != 1 {
			t.Errorf("%s: %s is not run by make test-all", test.dir, test.name)
		}
	}
}

// checkTargets returns a description of what is wrong with how the make targets run the test, or "" if
// nothing is wrong.
func checkTargets(test testFunc, ci, outer []testCommand) string {
	runs := countRuns(test, ci)
	switch {
	case runs == 0 && test.mark == "Long":
		return "is not run by make race: if the package has no concurrency, use tier.LongWithoutRace"
	case runs == 0 && len(test.gates) == 0:
		return "is not run by make check"
	case runs == 0 && countRuns(test, outer) == 0:
		return "is skipped without " + strings.Join(slices.Concat(test.gates...), ", ") +
			", and no target both sets that and selects the test"
	case runs > 1 && test.mark != "":
		return fmt.Sprintf("is long, and make check runs it %d times", runs)
	case test.usesShort:
		return "calls testing.Short: mark it with package tier instead"
	}
	return ""
}

// testCommand is one invocation of go test.
type testCommand struct {
	environment string
	packages    []string
	run         *regexp.Regexp
	tags        []string
	short, race bool
}

func countRuns(test testFunc, commands []testCommand) (n int) {
	for _, command := range commands {
		if command.runs(test) {
			n++
		}
	}
	return n
}

func (c testCommand) runs(test testFunc) bool {
	isSet := func(variable string) bool { return strings.Contains(c.environment, variable+"=") }
	for _, variables := range test.gates {
		if !slices.ContainsFunc(variables, isSet) {
			return false
		}
	}

	if c.short && test.mark != "" || c.race && test.mark == "LongWithoutRace" {
		return false
	}
	if test.constraint != nil && !test.constraint.Eval(func(tag string) bool { return slices.Contains(c.tags, tag) }) {
		return false
	}

	return matches(c.packages, test.dir) && c.run.MatchString(test.name)
}

// dryRun returns the test commands that make prints for the arguments.
func dryRun(t *testing.T, args string) []testCommand {
	t.Helper()
	return parseCommands(makeScript(t, args))
}

// makefiles returns the Makefile and the files that it includes.
func makefiles(t *testing.T) fstest.MapFS {
	t.Helper()
	files := fstest.MapFS{}
	for _, name := range strings.Fields("Makefile " + findInRepo(t, "Makefile", `(?m)^include (.+)$`)) {
		files[name] = &fstest.MapFile{Data: must.Get(fs.ReadFile(repo, name))}
	}
	return files
}

// makeScript returns all commands that make would run for the arguments.
func makeScript(t *testing.T, args string) string {
	t.Helper()
	cmd := exec.CommandContext(t.Context(), "make", strings.Fields("--dry-run -C ../.. "+args)...)
	cmd.Env = []string{"PATH=" + os.Getenv("PATH")} // drop the variables inherited from the make that runs this test

	out, err := cmd.CombinedOutput()
	if err != nil {
		t.Fatalf("make --dry-run %s: %v\n%s", args, err, out)
	}
	return string(out)
}

var goTest = regexp.MustCompile(`([^\n;]*?)(?:\bgo test|tools/gotest\.sh) ([^\n;]*)`)

func parseCommands(script string) (commands []testCommand) {
	for _, found := range goTest.FindAllStringSubmatch(strings.ReplaceAll(script, "\\\n", " "), -1) {
		command := testCommand{environment: found[1], run: regexp.MustCompile(""), tags: []string{"linux", "unix"}}

		args := strings.Fields(strings.ReplaceAll(found[2], "'", ""))
		for i, arg := range args {
			switch {
			case arg == "-short":
				command.short = true
			case arg == "-race":
				command.race = true
			case arg == "-run":
				command.run = regexp.MustCompile(args[i+1])
			case arg == "-tags":
				command.tags = append(command.tags, args[i+1])
			case strings.HasPrefix(arg, "./"):
				command.packages = append(command.packages, arg[2:])
			}
		}

		commands = append(commands, command)
	}
	return commands
}

func TestCheckTargetsDetectsViolations(t *testing.T) {
	t.Parallel()
	ci := parseCommands("go test -short ./a ./b\ngo test -race \\\n ./a\ngo test -run '^TestListed$' ./a")
	outer := parseCommands("IAPMESH_APPS=x go test -run ByOthers ./a; go test -run Unset ./a")
	const gate = `func needsApps() { if os.Getenv("IAPMESH_APPS") == "" { t.Skip() } }`

	for name, tc := range map[string]struct{ dir, header, source, want string }{
		"short":             {"a", "", "TestA() {}", ""},
		"long":              {"a", "", "TestA() { tier.Long(t) }", ""},
		"long without race": {"a", "", "TestListed() { tier.LongWithoutRace(t) }", ""},
		"outer":             {"a", "", "TestByOthers() { needsApps() }", ""},
		"unknown package":   {"c", "", "TestA() {}", "not run"},
		"unknown tag":       {"a", "//go:build slow", "TestA() {}", "not run"},
		"long, not raced":   {"b", "", "TestA() { tier.Long(t) }", "not run"},
		"mark in a helper":  {"a", "", "TestA() { f() }; func f() { tier.LongWithoutRace(t) }", "not run"},
		"long, run twice":   {"a", "", "TestListed() { tier.Long(t) }", "2 times"},
		"not selected":      {"a", "", "TestA() { needsApps() }", "no target"},
		"variable not set":  {"a", "", "TestUnset() { needsApps() }", "no target"},
		"own use of -short": {"a", "", "TestA() { testing.Short() }", "package tier"},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			source := tc.header + "\n\npackage p\nfunc " + tc.source + "\n" + gate
			tests := findTests(must.Get(readTree(fstest.MapFS{tc.dir + "/a_test.go": {Data: []byte(source)}})))

			got := checkTargets(tests[0], ci, outer)
			if (got == "") != (tc.want == "") || !strings.Contains(got, tc.want) {
				t.Errorf("checkTargets = %q, want a finding that contains %q (empty means none)", got, tc.want)
			}
		})
	}
}

func TestMakeRefusesCheckoutPathWithSpaces(t *testing.T) {
	t.Parallel()
	if _, err := exec.LookPath("make"); err != nil {
		t.Skip("make is not installed")
	}
	checkout := filepath.Join(t.TempDir(), "iapmesh copy")
	must.Do(t, os.CopyFS(checkout, makefiles(t)))

	for _, target := range []string{"docs", "mcp", "kubernetes"} {
		// The checkout has no other files, so make must pretend that the prerequisites exist.
		cmd := exec.CommandContext(t.Context(), "make", "--dry-run", "-f", "Makefile", "-f", "-", target)
		cmd.Dir, cmd.Stdin = checkout, strings.NewReader("%.json: ;\n")

		out, _ := cmd.CombinedOutput()
		if strings.Contains(string(out), "rm -rf /") || !strings.Contains(string(out), "has no spaces") {
			t.Errorf("make %s in a path with a space did not refuse to run, want the error \"has no spaces\" and no rm -rf:\n%s",
				target, out)
		}
	}
}
