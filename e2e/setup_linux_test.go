package e2e_test

import (
	"errors"
	"fmt"
	"io"
	"net"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"syscall"
	"testing"
	"time"

	"golang.org/x/sys/unix"

	"github.com/iapmesh/iapmesh/internal/dev"
)

// exchange is the beginning of a prompt, and what the user types there.
type exchange struct{ prompt, answer string }

// terminal is a pseudo-terminal in which a command runs.
type terminal struct {
	t      *testing.T
	cmd    *exec.Cmd
	keys   *os.File
	screen output
	seen   int // bytes of the screen that were answered
	closed chan struct{}
}

func openTerminal(t *testing.T, cmd *exec.Cmd) *terminal {
	t.Helper()
	return openTerminalBy(t, cmd, (*exec.Cmd).Start)
}

func openTerminalBy(t *testing.T, cmd *exec.Cmd, start func(*exec.Cmd) error) *terminal {
	t.Helper()
	keys, err := os.OpenFile("/dev/ptmx", os.O_RDWR|unix.O_NOCTTY, 0)
	if err != nil {
		lacks(t, "pseudo-terminals: "+err.Error())
	}
	fd := int(keys.Fd())
	number, err := unix.IoctlGetInt(fd, unix.TIOCGPTN)
	if err := errors.Join(err, unix.IoctlSetPointerInt(fd, unix.TIOCSPTLCK, 0),
		unix.IoctlSetWinsize(fd, unix.TIOCSWINSZ, &unix.Winsize{Row: 50, Col: 200})); err != nil {
		t.Fatal(err)
	}
	tty, err := os.OpenFile(fmt.Sprint("/dev/pts/", number), os.O_RDWR|unix.O_NOCTTY, 0)
	if err != nil {
		t.Fatal(err)
	}
	defer tty.Close()
	cmd.Stdin, cmd.Stdout, cmd.Stderr = tty, tty, tty
	cmd.SysProcAttr = &syscall.SysProcAttr{Setsid: true, Setctty: true}
	if err := start(cmd); err != nil {
		t.Fatal(err)
	}
	term := &terminal{t: t, cmd: cmd, keys: keys, closed: make(chan struct{})}
	go func() {
		defer close(term.closed)
		_, _ = io.Copy(&term.screen, keys) // it fails when the command has ended
	}()
	t.Cleanup(func() {
		if cmd.ProcessState == nil {
			_ = syscall.Kill(-cmd.Process.Pid, syscall.SIGKILL)
			_ = cmd.Wait()
		}
		_ = keys.Close()
		if t.Failed() || testing.Verbose() {
			t.Logf("the terminal:\n%s", term.screen.String())
		}
	})
	return term
}

// awaits waits until the last line is a prompt with this beginning.
func (term *terminal) awaits(prompt string) {
	term.t.Helper()
	waits := regexp.MustCompile(`(^|\n)` + regexp.QuoteMeta(prompt) + `[^\n]*: $`)
	eventually(term.t, time.Minute, "it asks for "+prompt, func() error {
		screen := term.screen.String()
		if !waits.MatchString(screen[term.seen:]) {
			return errors.New("it does not")
		}
		term.seen = len(screen)
		return nil
	})
}

func (term *terminal) types(text string) {
	term.t.Helper()
	if _, err := term.keys.WriteString(text); err != nil {
		term.t.Fatal(err)
	}
}

func (term *terminal) answers(exchanges ...exchange) {
	term.t.Helper()
	for _, e := range exchanges {
		term.awaits(e.prompt)
		term.types(e.answer + "\r")
	}
}

// ends waits for the command, and returns all that it has shown.
func (term *terminal) ends(status int) string {
	term.t.Helper()
	select {
	case <-term.closed:
	case <-time.After(2 * time.Minute):
		term.t.Fatal("the command does not end")
	}
	if err := term.cmd.Wait(); term.cmd.ProcessState.ExitCode() != status {
		term.t.Fatalf("%v, want exit status %d", err, status)
	}
	return term.screen.String()
}

// TestSetupInATerminal answers as docs/install.md does, with directories and ports of its own. The user gives
// up once, and mistypes the client ID.
func TestSetupInATerminal(t *testing.T) {
	t.Parallel()
	proxy := freeAddress(t)
	n := &newcomer{t: t, dir: t.TempDir(), domain: "example.localhost"}
	_, n.port, _ = net.SplitHostPort(proxy)
	n.prepares(func() (net.Listener, error) { return net.Listen("tcp4", "127.0.0.1:0") }, "127.0.0.1")
	iapmesh := func(args ...string) *exec.Cmd {
		cmd := exec.Command(binary(t), args...)
		cmd.Dir, cmd.Env = n.dir, []string{"HOME=" + n.dir, "SSL_CERT_FILE=" + n.authority.CertFile(), "NO_COLOR=1"}
		return cmd
	}
	setup := []string{"setup", "--config-dir", "etc", "--data-dir", "data", "--listen-proxy", proxy,
		"--listen-mesh", freeAddress(t), "--listen-ops", freeAddress(t)}
	secret := slices.IndexFunc(n.answers, func(e exchange) bool { return e.prompt == "Client secret" })

	first := openTerminal(t, iapmesh(setup...))
	first.answers(n.answers[:secret]...)
	first.awaits("Client secret")
	first.types("\x03")
	first.ends(1)
	if mode, err := unix.IoctlGetTermios(int(first.keys.Fd()), unix.TCGETS); err != nil || mode.Lflag&unix.ECHO == 0 {
		t.Errorf("after Ctrl-C, the terminal does not show what is typed: %v", err)
	}

	began := time.Now()
	second := openTerminal(t, iapmesh(setup...))
	second.answers(slices.Insert(slices.Clone(n.answers), secret-1,
		exchange{"Client ID", "iapmush"}, exchange{"Go on all the same?", ""})...)
	shown := second.ends(0)
	for text, want := range map[string]bool{
		n.origin("auth") + "/.iapmesh/callback": true, "check the client ID": true, "Then open:       " + n.origin("app"): true,
		"Nothing renews them": true, "within 90 days": true, "iapmesh doctor": true,
		"the-secret": false, "warning": false,
	} {
		if strings.Contains(shown, text) != want {
			t.Errorf("the terminal shows %q: %t, want %t", text, !want, want)
		}
	}

	_, start, _ := strings.Cut(shown, "Start the node:  iapmesh ")
	start, _, _ = strings.Cut(start, "\r")
	openTerminal(t, iapmesh(strings.Fields(start)...))
	n.signsIn(dev.Config{}, began)
	eventually(t, time.Minute, "the audit log has the user", func() error {
		out, err := iapmesh("audit", "query").CombinedOutput()
		if err != nil || !strings.Contains(string(out), n.user.Username) {
			return errors.Join(err, errors.New(string(out)))
		}
		return nil
	})
	if out, err := iapmesh("diff", "-f", filepath.Join("etc", "mesh.yaml"), "--requests", "0", "-o", "json").
		Output(); err != nil || strings.Count(string(out), `"unchanged"`) != 3 {
		t.Errorf("mesh.yaml is not what is in force: %v: %s", err, out)
	}
	if out, err := iapmesh(setup...).CombinedOutput(); err == nil || !strings.Contains(string(out), "is not empty") {
		t.Errorf("a second setup: %v: %s", err, out)
	}
}
