package e2e_test

import (
	"cmp"
	"errors"
	"fmt"
	"io"
	"net"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"syscall"
	"testing"

	"golang.org/x/sys/unix"

	"github.com/iapmesh/iapmesh/e2e/internal/harness"
)

// sshStory is a real sshd behind the mesh, set up as docs/ssh.md describes. Only us-east connects to it,
// and ana connects to eu-west. She may log in as deploy, but not as root.
type sshStory struct {
	*harness.DevMesh
	t       testing.TB
	dir     string // working directory of ana and the server; contains deploy's home directory
	port    string
	hostKey string
	server  *os.Process
	sshd    *harness.Output // sshd's log
	env     []string        // environment of ana's programs
}

const (
	sshHost = "build.localhost"
	deploy  = "deploy@" + sshHost
)

// startSSHStory starts sshd and applies the guide's route, with more appended to it. Set IAPMESH_SSHD to
// use an sshd other than Debian's.
func startSSHStory(t testing.TB, more string) *sshStory {
	t.Helper()
	return startSSHStoryIn(t, harness.StartMesh, more)
}

func startSSHStoryIn(t testing.TB, mesh func(testing.TB) *harness.DevMesh, more string) *sshStory {
	t.Helper()
	sshd := cmp.Or(os.Getenv("IAPMESH_SSHD"), "/usr/sbin/sshd")
	if _, err := os.Stat(sshd); err != nil || os.Getuid() != 0 {
		harness.Lacks(t, "root, or openssh-server")
	}

	dir, err := os.MkdirTemp("", "iapmesh-ssh-") // other accounts cannot access t.TempDir
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { os.RemoveAll(dir) })

	s := &sshStory{DevMesh: mesh(t), t: t, dir: dir, port: harness.FreePort(t), sshd: &harness.Output{}}
	s.env = append(slices.Clone(s.DevMesh.Env), "SSL_CERT_FILE="+s.CAFile, "LC_ALL=C.UTF-8", "SSH_AUTH_SOCK=",
		"PATH="+dir+"/bin:"+os.Getenv("PATH"), "IAPMESH_PROFILE="+s.Profile)
	// ssh locates its configuration through /etc/passwd rather than HOME, so wrapper scripts pass -F.
	s.does(`chmod 755 .; mkdir bin home; chown 4242 home; touch config; ln -s ` + harness.Binary(t) + ` bin/iapmesh
		for name in ssh scp sftp; do
			printf '#!/bin/sh\nexec %s -F %s/config "$@"\n' "$(command -v $name)" "$PWD" >bin/$name; chmod +x bin/$name
		done
		ssh-keygen -q -t ecdsa -N '' -f other_host; ssh-keygen -q -t ed25519 -N '' -f host
		printf '%s\n' "deploy:*:4242:4242::$PWD/home:/bin/sh" 'root:*:0:0::/:/bin/false' 'sshd:*:4243:4243::/:/bin/false' >passwd`)

	s.hostKey = s.does("cat host.pub")
	s.applies(s.route() + more)
	s.does(s.guide("Set up the server", 0))
	s.write("sshd_config", strings.ReplaceAll(s.guide("Set up the server", 1), "/etc/ssh", dir)+
		"ListenAddress 127.0.0.1:"+s.port+"\nHostKey "+dir+"/other_host\nHostKey "+dir+"/host\nPidFile none\n"+
		"AuthorizedKeysFile keys\nStrictModes no\nPasswordAuthentication no\nKbdInteractiveAuthentication no\n"+
		"Subsystem sftp internal-sftp\nAcceptEnv GIT_PROTOCOL\nMaxSessions 100\n")

	// A private mount namespace gives the server its own accounts, and keeps its login records out of this
	// machine's files.
	server := exec.Command("unshare", "--mount", "sh", "-ec", `mount --bind passwd /etc/passwd
		mount -t tmpfs none /var/log; mount -t tmpfs none /run; mkdir /run/sshd; exec "$0" -D -e -f "$PWD/sshd_config"`, sshd)
	server.Dir, server.Stdout, server.Stderr = dir, s.sshd, s.sshd
	s.starts(server)
	s.server = server.Process
	t.Cleanup(func() {
		if t.Failed() {
			t.Logf("last output of sshd:\n%s", harness.Tail(s.sshd.String(), 20))
		}
	})
	harness.Eventually(t, harness.ReadyWithin, "sshd listens", func() error { return harness.Contains(s.sshd.String(), "Server listening") })

	s.Person("ana").SignsInCommandLine(s.In("eu-west"), sshHost, s.env)
	s.does("iapmesh ssh-config " + net.JoinHostPort(sshHost, s.port) + " >>config")
	return s
}

// guide returns the nth code block below a heading of docs/ssh.md.
func (s *sshStory) guide(heading string, n int) string {
	s.t.Helper()
	page, err := os.ReadFile("../docs/ssh.md")
	_, below, _ := strings.Cut(string(page), "## "+heading+"\n")
	blocks := regexp.MustCompile("(?s)```\\w+\n(.*?)```").FindAllStringSubmatch(below, n+1)
	if err != nil || len(blocks) <= n {
		s.t.Fatalf("the guide has no block %d below %q: %v", n, heading, err)
	}
	return blocks[n][1]
}

// route returns the guide's route, adapted to this mesh and server.
func (s *sshStory) route() string {
	route := regexp.MustCompile(`ssh-ed25519 [^"]+`).ReplaceAllLiteralString(s.guide("Add the route", 0), s.hostKey)
	return strings.NewReplacer("okta/eng", "dev/engineering", "okta/", "dev/", "[okta]", "[dev]", "eu-west", "us-east",
		"10.0.0.4:22", "127.0.0.1:"+s.port, "build.ssh.example.com", sshHost).Replace(route)
}

func (s *sshStory) applies(resources string) {
	s.t.Helper()
	s.write("route.yaml", resources)
	s.Run("apply", "-f", filepath.Join(s.dir, "route.yaml"), "--wait")
}

func (s *sshStory) write(name, text string) {
	s.t.Helper()
	if err := os.WriteFile(filepath.Join(s.dir, name), []byte(text), 0o600); err != nil {
		s.t.Fatal(err)
	}
}

// script returns a command that runs a shell script as ana.
func (s *sshStory) script(text string) *exec.Cmd {
	cmd := exec.Command("timeout", "--foreground", "300", "bash", "-ec", text)
	cmd.Dir, cmd.Env = s.dir, s.env
	return cmd
}

// starts starts a program, which is killed at the end of the test if it is still running. The returned
// channel is closed when the program exits.
func (s *sshStory) starts(cmd *exec.Cmd) <-chan struct{} {
	s.t.Helper()
	cmd.SysProcAttr = cmp.Or(cmd.SysProcAttr, &syscall.SysProcAttr{})
	cmd.SysProcAttr.Setsid, cmd.SysProcAttr.Pdeathsig, cmd.WaitDelay = true, syscall.SIGKILL, harness.EndWithin
	if err := cmd.Start(); err != nil {
		s.t.Fatal(err)
	}

	ended := make(chan struct{})
	go func() {
		defer close(ended)
		_ = cmd.Wait() // the result is in cmd.ProcessState
	}()

	s.t.Cleanup(func() {
		select {
		case <-ended:
		default:
			_ = syscall.Kill(-cmd.Process.Pid, syscall.SIGKILL)
		}
	})
	return ended
}

// does runs a script as ana and returns its standard output. It fails the test if the script fails.
func (s *sshStory) does(script string) string {
	s.t.Helper()
	cmd, stdout, stderr := s.script(script), &harness.Output{}, &harness.Output{}
	cmd.Stdout, cmd.Stderr = stdout, stderr
	if <-s.starts(cmd); !cmd.ProcessState.Success() {
		s.t.Fatalf("%s failed with %s\n%s%s", script, cmd.ProcessState, stdout, stderr)
	}
	return strings.TrimSpace(stdout.String())
}

func (s *sshStory) prints(script, want string) {
	s.t.Helper()
	if got := s.does(script); got != want {
		s.t.Errorf("output of %s = %q, want %q", script, got, want)
	}
}

// fails runs a command, which must fail with output that contains why.
func (s *sshStory) fails(command, why string) string {
	s.t.Helper()
	out := s.does("if " + command + " 2>&1; then exit 1; fi")
	if err := harness.Contains(out, why); err != nil {
		s.t.Errorf("%.200s failed with unexpected output: %v", command, err)
	}
	return out
}

// sshTerminal is a pseudo-terminal in which ana runs ssh.
type sshTerminal struct {
	t     testing.TB
	pty   *os.File
	shown harness.Output
	ended <-chan struct{} // closed once all of ssh's output is in shown
}

func (s *sshStory) opensTerminal(command string) *sshTerminal {
	s.t.Helper()
	pty, err := os.OpenFile("/dev/ptmx", os.O_RDWR|unix.O_NOCTTY, 0)
	if err != nil {
		s.t.Fatal(err)
	}
	s.t.Cleanup(func() { pty.Close() })

	number, err := unix.IoctlGetInt(int(pty.Fd()), unix.TIOCGPTN)
	err = errors.Join(err, unix.IoctlSetPointerInt(int(pty.Fd()), unix.TIOCSPTLCK, 0))
	tty, ttyErr := os.OpenFile("/dev/pts/"+strconv.Itoa(number), os.O_RDWR|unix.O_NOCTTY, 0)
	if err = errors.Join(err, ttyErr); err != nil {
		s.t.Fatal(err)
	}
	defer tty.Close()

	ended := make(chan struct{})
	term, cmd := &sshTerminal{t: s.t, pty: pty, ended: ended}, s.script("exec "+command)
	term.resizes(132, 43)
	cmd.Stdin, cmd.Stdout, cmd.Stderr, cmd.SysProcAttr = tty, tty, tty, &syscall.SysProcAttr{Setctty: true}
	s.starts(cmd)
	go func() {
		defer close(ended)
		_, _ = io.Copy(&term.shown, pty) // the read fails once no process has the terminal open
	}()
	return term
}

func (term *sshTerminal) resizes(columns, rows uint16) {
	term.t.Helper()
	if err := unix.IoctlSetWinsize(int(term.pty.Fd()), unix.TIOCSWINSZ, &unix.Winsize{Col: columns, Row: rows}); err != nil {
		term.t.Fatal(err)
	}
}

// types types a line and waits until the terminal shows want.
func (term *sshTerminal) types(line, want string) {
	term.t.Helper()
	fmt.Fprintln(term.pty, line)
	term.shows(want)
}

func (term *sshTerminal) shows(want string) {
	term.t.Helper()
	harness.Eventually(term.t, harness.DoneWithin, "the terminal shows the expected text", func() error { return harness.Contains(term.shown.String(), want) })
}
