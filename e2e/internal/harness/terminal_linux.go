package harness

import (
	"errors"
	"fmt"
	"io"
	"os"
	"os/exec"
	"regexp"
	"syscall"
	"testing"
	"time"

	"golang.org/x/sys/unix"
)

// Exchange is a prompt, identified by its prefix, and the answer that the user types.
type Exchange struct{ Prompt, Answer string }

// Terminal is a pseudo-terminal in which a command runs.
type Terminal struct {
	t      *testing.T
	Cmd    *exec.Cmd
	Keys   *os.File
	screen Output
	seen   int // length of the output that Awaits has consumed
	closed chan struct{}
}

// OpenTerminal starts a command on a new pseudo-terminal.
func OpenTerminal(t *testing.T, cmd *exec.Cmd) *Terminal {
	t.Helper()
	return OpenTerminalBy(t, cmd, (*exec.Cmd).Start)
}

// OpenTerminalBy is like OpenTerminal, but calls start to start the command, for example on another host.
func OpenTerminalBy(t *testing.T, cmd *exec.Cmd, start func(*exec.Cmd) error) *Terminal {
	t.Helper()
	keys, err := os.OpenFile("/dev/ptmx", os.O_RDWR|unix.O_NOCTTY, 0)
	if err != nil {
		Lacks(t, "pseudo-terminals: "+err.Error())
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

	term := &Terminal{t: t, Cmd: cmd, Keys: keys, closed: make(chan struct{})}
	go func() {
		defer close(term.closed)
		_, _ = io.Copy(&term.screen, keys) // returns an error when the command exits
	}()

	t.Cleanup(func() {
		if cmd.ProcessState == nil {
			_ = syscall.Kill(-cmd.Process.Pid, syscall.SIGKILL)
			_ = cmd.Wait()
		}
		_ = keys.Close()
		if t.Failed() || testing.Verbose() {
			t.Logf("output of the terminal:\n%s", term.screen.String())
		}
	})
	return term
}

// Awaits waits until the last line of output is a prompt with the given prefix.
func (term *Terminal) Awaits(prompt string) {
	term.t.Helper()
	waits := regexp.MustCompile(`(^|\n)` + regexp.QuoteMeta(prompt) + `[^\n]*: $`)
	Eventually(term.t, time.Minute, "the command asks for "+prompt, func() error {
		screen := term.screen.String()
		if !waits.MatchString(screen[term.seen:]) {
			return errors.New("it does not")
		}
		term.seen = len(screen)
		return nil
	})
}

// Types simulates the user typing text at the terminal.
func (term *Terminal) Types(text string) {
	term.t.Helper()
	if _, err := term.Keys.WriteString(text); err != nil {
		term.t.Fatal(err)
	}
}

// Answers waits for each prompt, and types its answer.
func (term *Terminal) Answers(exchanges ...Exchange) {
	term.t.Helper()
	for _, e := range exchanges {
		term.Awaits(e.Prompt)
		term.Types(e.Answer + "\r")
	}
}

// Ends waits for the command to exit with the given status, and returns all of its output.
func (term *Terminal) Ends(status int) string {
	term.t.Helper()
	select {
	case <-term.closed:
	case <-time.After(2 * time.Minute):
		term.t.Fatal("timed out waiting for the command in the terminal to exit")
	}
	if err := term.Cmd.Wait(); term.Cmd.ProcessState.ExitCode() != status {
		term.t.Fatalf("the command in the terminal exited with %v, want exit status %d", err, status)
	}
	return term.screen.String()
}
