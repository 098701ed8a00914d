package deploy_test

import (
	"fmt"
	"io"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"syscall"
	"testing"
	"time"

	"github.com/google/go-cmp/cmp"

	"github.com/iapmesh/iapmesh/e2e/internal/harness"
	"github.com/iapmesh/iapmesh/testkit/hosts"
	"github.com/iapmesh/iapmesh/testkit/must"
)

// tutorialStep matches a block of commands and its output, if any. The HTML comment "retry" marks read-only
// commands whose output may take a moment to settle.
var tutorialStep = regexp.MustCompile("(?s)(<!-- retry -->\n)?```sh\n(.*?)```\n(?:\n```text\n(.*?)```\n)?")

// TestTutorialCommandsMatchDocumentedOutput pastes the commands of docs/tutorial.md into an unprivileged
// shell without network access, and compares their output with the page.
func TestTutorialCommandsMatchDocumentedOutput(t *testing.T) {
	t.Parallel()
	page := string(must.Get(os.ReadFile("../docs/tutorial.md")))
	steps := tutorialStep.FindAllStringSubmatch(page, -1)
	if len(steps) == 0 || strings.Contains(tutorialStep.ReplaceAllString(page, ""), "```") {
		t.Fatal("every code block must be an sh block, or a text block directly after one")
	}

	host, checkout := terraformHost(t), tutorialCheckout(t)
	paste := unprivilegedShell(t, host, checkout)

	var outputs outputComparer
	for _, step := range steps {
		retry, commands, want := step[1] != "", step[2], step[3]
		try := func() error {
			got := paste(commands)
			if diff := outputs.diff(want, got); diff != "" || strings.Contains(got, commandFailed) {
				return fmt.Errorf("%s\nprinted:\n%s\n(-page +actual):\n%s", commands, got, diff)
			}
			return nil
		}

		if retry {
			harness.Eventually(t, harness.DoneWithin, "the output matches the page", try)
		} else if err := try(); err != nil {
			t.Fatal(err)
		}
	}

	if left := must.Get(os.ReadDir(filepath.Join(checkout, ".build"))); len(left) > 0 {
		t.Errorf("files in .build after the tutorial's clean-up = %v, want none", left)
	}
	if running := processesOn(t, host); len(running) != 1 {
		t.Errorf("processes after the tutorial's clean-up = %v, want only the shell", running)
	}
}

// TestReadmeDeploysJoinsAndQueries pastes the three steps of README.md into the same kind of shell.
func TestReadmeDeploysJoinsAndQueries(t *testing.T) {
	t.Parallel()
	_, section, _ := strings.Cut(string(must.Get(os.ReadFile("../README.md"))), "## Deploy, join and query\n")
	section, _, _ = strings.Cut(section, "\n## ")
	steps := tutorialStep.FindAllStringSubmatch(section, -1)
	cleanUp := regexp.MustCompile("To clean up[^`]*`([^`]+)`").FindStringSubmatch(section)
	if len(steps) != 3 || strings.Count(section, "```") != 6 || cleanUp == nil {
		t.Fatalf("want three sh blocks and a command to clean up in the section:\n%s", section)
	}

	host, checkout := terraformHost(t), tutorialCheckout(t)
	must.Do(t, harness.Exec("install", "-m", "644", "../.gitignore", checkout))
	paste := unprivilegedShell(t, host, checkout)
	run := func(commands string) string {
		t.Helper()
		out := paste(commands + "\n")
		if strings.Contains(out, commandFailed) {
			t.Fatalf("%s\nprinted:\n%s", commands, out)
		}
		return out
	}

	// The checkout is also the shell's home, where Terraform keeps files.
	run("mkdir .git .git/home; export HOME=$PWD/.git/home; git init -q")
	const status = `git -C "$HOME/../.." status --porcelain --untracked-files=all`
	before := run(status)

	for _, step := range steps {
		run(step[2])
	}
	harness.Eventually(t, harness.DoneWithin, "the status lists the new node as live", func() error {
		const isLive = `| jq '.status.nodes[] | select(.node.name == "eu-north-1").live'`
		return harness.Contains(run(strings.TrimSpace(steps[2][2])+isLive), "true")
	})
	if diff := cmp.Diff(before, run(status)); diff != "" {
		t.Errorf("git status (-before +after the steps):\n%s", diff)
	}

	run(cleanUp[1])
	if running := processesOn(t, host); len(running) != 1 {
		t.Errorf("processes after the clean-up = %v, want only the shell", running)
	}
}

// tutorialCheckout returns a directory owned by the user nobody, with the parts of a built checkout that
// the tutorial needs. Programs are copied to tools/, because the originals may be in root's home.
func tutorialCheckout(t *testing.T) string {
	t.Helper()
	const module = "deploy/terraform/modules/local"
	dir := filepath.Join(t.TempDir(), "my checkout")
	run := func(name string, args ...string) {
		if err := harness.Exec(name, args...); err != nil {
			t.Fatal(err)
		}
	}

	programs := map[string]string{
		"iapmesh-real": harness.Binary(t),
		"terraform":    "terraform",
		"grpcurl":      filepath.Join(os.Getenv("IAPMESH_GRPC"), "grpcurl/bin/grpcurl"), // from make grpc
	}
	for name, program := range programs {
		path, err := exec.LookPath(program)
		if err != nil {
			harness.Lacks(t, program)
		}
		run("install", "-D", path, filepath.Join(dir, "tools", name))
	}
	if err := os.CopyFS(filepath.Join(dir, module), os.DirFS("../"+module)); err != nil {
		t.Fatal(err)
	}

	// On a busy machine, a node can stall for longer than the CLI's default timeout.
	run("mkdir", filepath.Join(dir, "bin"))
	harness.WriteFile(t, filepath.Join(dir, "bin/iapmesh"), "#!/bin/sh\nexec iapmesh-real --timeout=2m \"$@\"\n")

	run("chmod", "-R", "755", filepath.Join(dir, "../..")) // t.TempDir and its parent are private
	run("chown", fmt.Sprint(nobodyID), dir)
	return dir
}

const (
	nobodyID      = 65534
	commandFailed = "[a command failed]"
	commandsDone  = "[the commands are done]\n"
)

// unprivilegedShell starts bash as the user nobody. paste runs commands there and returns their output, which
// includes commandFailed if any of them failed.
func unprivilegedShell(t *testing.T, host *hosts.Host, dir string) (paste func(commands string) string) {
	t.Helper()
	shell, out := exec.CommandContext(t.Context(), "bash", "-o", "pipefail"), &harness.Output{}
	shell.Dir, shell.Stdout, shell.Stderr, shell.WaitDelay = dir, out, out, time.Second
	shell.Env = []string{"HOME=" + dir, "PATH=" + dir + "/tools:" + os.Getenv("PATH"), "TZ=UTC",
		"CHECKPOINT_DISABLE=1", "TF_CLI_ARGS=-no-color"}
	shell.SysProcAttr = &syscall.SysProcAttr{Credential: &syscall.Credential{Uid: nobodyID, Gid: nobodyID}}
	input := must.Get(shell.StdinPipe())

	if err := host.Start(shell); err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() {
		killProcessesOn(t, host)
		_ = shell.Wait() // it was killed
	})

	return func(commands string) string {
		start := len(out.String())
		script := fmt.Sprintf("trap 'echo %q' ERR\n{\n%s} </dev/null\nprintf %q\n",
			commandFailed, commands, commandsDone)
		must.Get(io.WriteString(input, script))

		harness.Eventually(t, 5*time.Minute, "these commands end:\n"+commands, func() error {
			return harness.Contains(out.String()[start:], commandsDone)
		})
		return strings.TrimSuffix(out.String()[start:], commandsDone)
	}
}

var (
	variableOutput = regexp.MustCompile(strings.Join([]string{
		`\d{4}-\d\d-\d\d[T ][\d:.]+(Z| UTC)`,
		`[\d.]+ (ms|s|min) ago`,
		`(after|revision)=\S+`,
		`\bn-[a-z2-7]{16}\b`,
		`at \S+-1 \(\S+\)`, `join: 127\.0\.0\.1:284[012]0`, // the leader
	}, "|"))
	rolloutProgress = regexp.MustCompile(`(?m)^in force on \d of 4 nodes; waiting for .*\n`)
	printedKeyID    = regexp.MustCompile(`\b[a-z2-7]{16}\b`)
)

// outputComparer compares output with the page, except for times, node IDs, the leader, spacing and the order
// of lines. It numbers key IDs as they first appear, so the old key cannot pass for the new key.
type outputComparer struct{ pageKeys, actualKeys []string }

// diff returns the differences. If want starts with a line "...", only the end of got is compared.
func (c *outputComparer) diff(want, got string) string {
	want, onlyEnd := strings.CutPrefix(want, "...\n")
	want, got = rolloutProgress.ReplaceAllString(want, ""), rolloutProgress.ReplaceAllString(got, "")
	if onlyEnd {
		got = harness.Tail(strings.TrimSpace(got), strings.Count(want, "\n"))
	}

	return cmp.Diff(normalizeOutput(want, &c.pageKeys), normalizeOutput(got, &c.actualKeys))
}

func normalizeOutput(text string, keys *[]string) []string {
	text = variableOutput.ReplaceAllString(text, "*")
	text = printedKeyID.ReplaceAllStringFunc(text, func(id string) string {
		if !slices.Contains(*keys, id) {
			*keys = append(*keys, id)
		}
		return fmt.Sprint("key-", slices.Index(*keys, id))
	})

	var lines []string
	for line := range strings.Lines(text) {
		lines = append(lines, strings.Join(strings.Fields(line), " "))
	}
	slices.Sort(lines)
	return lines
}

func TestTutorialComparisonFindsDifferences(t *testing.T) {
	t.Parallel()
	const (
		page   = "old aaaaaaaaaaaaaaaa, new bbbbbbbbbbbbbbbb\n4 nodes active on bbbbbbbbbbbbbbbb 3 s ago\n"
		actual = "old cccccccccccccccc, new dddddddddddddddd\n4 nodes active on dddddddddddddddd 12 ms ago\n"
	)

	for _, want := range []string{page, "...\n" + page} {
		if diff := new(outputComparer).diff(want, actual); diff != "" {
			t.Errorf("output that differs only in IDs and times is reported as different:\n%s", diff)
		}

		for name, got := range map[string]string{
			"no output":     "",
			"an extra line": actual + "warning\n",
			"another count": strings.Replace(actual, "4", "3", 1),
			"another state": strings.Replace(actual, "active", "revoked", 1),
			"the old key":   strings.Replace(actual, "on dddddddddddddddd", "on cccccccccccccccc", 1),
		} {
			if new(outputComparer).diff(want, got) == "" {
				t.Errorf("output with %s matches the page %q, want a difference", name, want)
			}
		}
	}
}
