package e2e_test

import (
	"context"
	"fmt"
	"io"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"strings"
	"syscall"
	"testing"
	"unicode/utf8"

	"golang.org/x/sys/unix"

	"github.com/iapmesh/iapmesh/dev/mesh"
	"github.com/iapmesh/iapmesh/e2e/internal/harness"
	"github.com/iapmesh/iapmesh/testkit/must"
)

func TestQuickstartLoginWorksAsWrittenAndSatisfiesDoctor(t *testing.T) {
	t.Parallel()
	m := harness.StartMesh(t)
	const asks = "sign in once with a browser"
	doctorAsks := func(want bool) {
		harness.Eventually(t, harness.DoneWithin, fmt.Sprint("doctor asks for a sign-in: ", want), func() error {
			report, err := m.Try("doctor")
			if err != nil || strings.Contains(report, asks) != want || strings.Contains(report, "(certificates)") {
				return fmt.Errorf("want no findings or advice about certificates, got error %w and:\n%s", err, report)
			}
			return nil
		})
	}
	doctorAsks(true)

	_, section, _ := strings.Cut(string(must.Get(os.ReadFile("../docs/quickstart.md"))), "## Sign in once\n")
	section, _, _ = strings.Cut(section, "\n## ")
	_, port, _ := strings.Cut(m.Regions[0].Proxy, ":")
	script := `export DISPLAY=none BROWSER=true; iapmesh() { "$0" "$@"; }` + "\n" // the test plays the browser
	for _, block := range regexp.MustCompile("(?s)```sh\n(.*?)```").FindAllStringSubmatch(section, -1) {
		script += strings.NewReplacer("18443", port, "$HOME/.config", "$XDG_CONFIG_HOME").Replace(block[1])
	}

	ctx, cancel := context.WithTimeout(t.Context(), harness.RequestWithin)
	defer cancel()
	out := (&programs{DevMesh: m}).confirmsLogin(exec.CommandContext(ctx, "bash", "-ec", script, harness.Binary(t)))
	if _, response, _ := strings.Cut(out, "{"); !strings.Contains(response, "ana@example.com") {
		t.Errorf("output of the quickstart's commands:\n%s\nwant the echo application to name ana", out)
	}

	doctorAsks(false)
}

func TestDevOnTerminalShowsOneScreen(t *testing.T) {
	t.Parallel()
	dir := t.TempDir()
	screen := startDevOnTerminal(t, dir)

	rows := 0
	_, last, _ := strings.Cut(screen, "The mesh is ready")
	for line := range strings.Lines(last) {
		rows += 1 + max(utf8.RuneCountInString(strings.TrimSpace(line))-1, 0)/80
	}
	if rows > 23 || strings.Contains(screen, "level=INFO") { // the cursor needs a row too
		t.Errorf("the screen has %d rows of 80 columns, want at most 23 and no routine logs:\n%s", rows, screen)
	}

	d := must.Get(mesh.Read(filepath.Join(dir, "dev.json")))
	want := []string{"https://echo.localhost:", d.Regions[0].Console}
	for _, u := range d.Provider.Users {
		want = append(want, u.Username, u.Password)
	}
	for name, text := range map[string]string{"nodes.log": "level=INFO", "tour.txt": "request.yaml"} {
		file := filepath.Join(dir, name)
		want = append(want, file)
		if err := harness.Contains(string(must.Get(os.ReadFile(file))), text); err != nil {
			t.Errorf("%s: %v", name, err)
		}
	}
	for _, text := range want {
		if !strings.Contains(last, text) {
			t.Errorf("the screen lacks %q:\n%s", text, last)
		}
	}
}

func TestDevOnTerminalShowsEverythingWithLogLevel(t *testing.T) {
	t.Parallel()
	screen := startDevOnTerminal(t, t.TempDir(), "--log-level", "info")
	if !strings.Contains(screen, "level=INFO") || !strings.Contains(screen, "request.yaml") {
		t.Errorf("output with --log-level info:\n%s\nwant the nodes' logs and the whole tour", screen)
	}
}

var throughLastInstruction = regexp.MustCompile(`(?s)^.*Press Ctrl-C[^\n]*\n`)

// startDevOnTerminal runs iapmesh dev on a pseudo-terminal until the test ends, and returns its output up to
// the end of its instructions.
func startDevOnTerminal(t *testing.T, dir string, flags ...string) (screen string) {
	t.Helper()
	master := must.Get(os.OpenFile("/dev/ptmx", os.O_RDWR|unix.O_NOCTTY, 0))
	t.Cleanup(func() { master.Close() })
	must.Do(t, unix.IoctlSetPointerInt(int(master.Fd()), unix.TIOCSPTLCK, 0))
	number := must.Get(unix.IoctlGetInt(int(master.Fd()), unix.TIOCGPTN))
	tty := must.Get(os.OpenFile(fmt.Sprint("/dev/pts/", number), os.O_RDWR|unix.O_NOCTTY, 0))
	defer tty.Close()

	args := []string{"dev", "--data-dir", dir, "--base-port", fmt.Sprint(harness.ReserveBasePort(t))}
	cmd := exec.CommandContext(t.Context(), harness.Binary(t), append(args, flags...)...)
	cmd.Env, cmd.Stdout, cmd.Stderr = harness.NewCommandLine(t, dir, t.TempDir()).Env, tty, tty
	cmd.SysProcAttr = &syscall.SysProcAttr{Pdeathsig: syscall.SIGKILL}
	cmd.Cancel, cmd.WaitDelay = func() error { return cmd.Process.Signal(os.Interrupt) }, harness.EndWithin
	must.Do(t, cmd.Start())
	t.Cleanup(func() { _ = cmd.Wait() }) // the end of the test has interrupted it

	out := &harness.Output{}
	go func() { _, _ = io.Copy(out, master) }() // the copy fails once the command has exited

	harness.Eventually(t, harness.ReadyWithin, "iapmesh dev prints its instructions", func() error {
		if screen = throughLastInstruction.FindString(out.String()); screen == "" {
			return fmt.Errorf("output so far:\n%s", out)
		}
		return nil
	})
	return screen
}
