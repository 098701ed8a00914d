package main

import (
	"context"
	"crypto/x509"
	"errors"
	"math/big"
	mathrand "math/rand/v2"
	"net"
	"net/http"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"sync"
	"syscall"
	"testing"
	"time"
	"unicode/utf8"

	"github.com/rogpeppe/go-internal/testscript"
	"github.com/spf13/cobra"

	"github.com/iapmesh/iapmesh/cmd/iapmesh/internal/cli"
	"github.com/iapmesh/iapmesh/testkit/certtest"
	"github.com/iapmesh/iapmesh/testkit/tier"
)

func TestMain(m *testing.M) {
	tier.SetMeshDefaults()
	testscript.Main(m, map[string]func(){"iapmesh": patientMain, "xdg-open": confirmLogin,
		"pgclient": pgClient})
}

// patientMain runs main with a much longer --timeout than the default, because any process may pause for
// seconds on a busy machine. A --timeout on the command line comes later and takes precedence. A node
// without a node.yaml gets one with small audit segments, or it would allocate 128 MiB at its first start.
func patientMain() {
	os.Args = slices.Insert(os.Args, 1, "--timeout="+patience.String())
	if len(os.Args) > 2 && os.Args[2] == "run" && !slices.Contains(os.Args, "--config") {
		os.Args = append(os.Args, "--config", filepath.Join(os.Getenv("HOME"), smallFiles))
	}
	main()
}

const smallFiles = "small-files.yaml"

// TestScripts runs the scripts in testdata. They run command lines as people type them, in separate
// processes, against real nodes.
func TestScripts(t *testing.T) {
	t.Parallel()
	tier.LongWithoutRace(t)

	testscript.Run(t, scriptParams(t))
}

// scriptParams returns the environment that all scripts share. Mark their tests with tier.LongWithoutRace,
// because the race detector makes each of their many processes slow to start.
func scriptParams(t *testing.T) testscript.Params {
	t.Helper()
	deadline, limited := t.Deadline()
	if !limited {
		deadline = time.Now().Add(30 * time.Minute) // without a deadline, a node that joins where it should not would run forever
	}

	return testscript.Params{
		Dir:      "testdata",
		Deadline: deadline, // applies to all scripts together
		Setup: func(env *testscript.Env) error {
			env.Setenv("IAPMESH_PROFILE", filepath.Join(env.WorkDir, "admin.json"))
			env.Setenv("HOME", env.WorkDir)
			env.Setenv("CI", "true") // no automatic sign-in, even if the tests run in a terminal
			env.Setenv("GOGC", os.Getenv("GOGC"))
			env.Setenv("DBUS_SESSION_BUS_ADDRESS", "none:") // keeps the tests away from the developer's own keyring
			return os.WriteFile(filepath.Join(env.WorkDir, smallFiles), []byte("audit: {segment_bytes: 1048576}\nstop_delay: 0s\n"), 0o600)
		},
		Cmds: map[string]func(*testscript.TestScript, bool, []string){
			"addresses":   addresses,
			"certificate": certificate,
			"eventually":  eventually,
			"eventually1": eventuallyExits(1),
			"eventually3": eventuallyExits(3),
			"expand":      expand,
			"first":       first,
			"halt":        halt,
			"httpget":     httpGet,
			"status1":     exits(1),
			"status2":     exits(2),
			"status3":     exits(3),
			"upper":       upperCaseVariable,
			"eventually4": eventuallyExits(4),
		},
	}
}

// upperCaseVariable is the command "upper NAME TEXT": it sets the variable to the text in upper case.
func upperCaseVariable(ts *testscript.TestScript, _ bool, args []string) {
	ts.Setenv(args[0], strings.ToUpper(args[1]))
}

// httpGet is the command "httpget STATUS URL": it fails unless the response has that status code.
func httpGet(ts *testscript.TestScript, _ bool, args []string) {
	resp, err := (&http.Client{Timeout: patience}).Get(args[1])
	ts.Check(err)
	defer resp.Body.Close()

	if strconv.Itoa(resp.StatusCode) != args[0] {
		ts.Fatalf("GET %s: got %s, want %s", args[1], resp.Status, args[0])
	}
}

// first is the command "first NAME": it sets the variable to the first line of the last output.
func first(ts *testscript.TestScript, _ bool, args []string) {
	line, _, _ := strings.Cut(ts.ReadFile("stdout"), "\n")
	ts.Setenv(args[0], line)
}

// assignedAddresses holds the addresses that have been handed out to scripts.
var assignedAddresses sync.Map

// addresses is the command "addresses NAME…": it sets each variable to a free loopback address. The ports
// are below Linux's ephemeral range, where an outgoing connection could take one before the node listens.
// They also avoid the ports of tests that run at the same time (testkit/nodetest/ports.go).
func addresses(ts *testscript.TestScript, _ bool, names []string) {
	for _, name := range names {
		for {
			address := net.JoinHostPort("127.0.0.1", strconv.Itoa(18_000+mathrand.IntN(8_000)))
			if _, twice := assignedAddresses.LoadOrStore(address, true); twice {
				continue
			}
			l, err := net.Listen("tcp", address)
			if err != nil {
				continue
			}
			ts.Check(l.Close())
			ts.Setenv(name, address)
			break
		}
	}
}

// certificate is the command "certificate CERT KEY": it writes a self-signed certificate and its key, for a
// proxy's HTTPS listener.
func certificate(ts *testscript.TestScript, _ bool, files []string) {
	cert := certtest.SelfSigned(&x509.Certificate{SerialNumber: big.NewInt(1), DNSNames: []string{"localhost"},
		NotAfter: time.Now().Add(time.Hour)})
	ts.Check(os.WriteFile(ts.MkAbs(files[0]), []byte(cert.PEM), 0o600))
	ts.Check(os.WriteFile(ts.MkAbs(files[1]), []byte(cert.KeyPEM), 0o600))
}

// expand is the command "expand FROM TO": it copies a file and expands the variables in it.
func expand(ts *testscript.TestScript, _ bool, args []string) {
	text := os.Expand(ts.ReadFile(args[0]), ts.Getenv)
	ts.Check(os.WriteFile(ts.MkAbs(args[1]), []byte(text), 0o600))
}

// patience is the timeout of every "eventually" command. It is far longer than the expected wait, because
// each process of a script may pause for seconds in turn.
const patience = 3 * time.Minute

// eventually is the command "eventually PATTERN COMMAND…": it repeats the command until its output matches.
func eventually(ts *testscript.TestScript, neg bool, args []string) {
	repeat(ts, neg, args, func(pattern *regexp.Regexp, _ error) bool { // only the output counts, not the exit status
		return pattern.MatchString(ts.ReadFile("stdout") + ts.ReadFile("stderr"))
	})
}

// eventuallyExits returns the command "eventuallyN PATTERN COMMAND…", which repeats a command until it
// exits with that status and its output matches. Use it instead of statusN for a command with a short
// timeout: if its process pauses, it may time out before it reaches the expected error.
func eventuallyExits(status int) func(*testscript.TestScript, bool, []string) {
	return func(ts *testscript.TestScript, neg bool, args []string) {
		repeat(ts, neg, args, func(pattern *regexp.Regexp, err error) bool {
			return exitedWith(err, status) &&
				(pattern.MatchString(ts.ReadFile("stderr")) || pattern.MatchString(ts.ReadFile("stdout")))
		})
	}
}

// repeat runs a command until done reports true.
func repeat(ts *testscript.TestScript, neg bool, args []string, done func(*regexp.Regexp, error) bool) {
	if neg || len(args) < 2 {
		ts.Fatalf("usage: eventually PATTERN COMMAND…")
	}

	pattern, err := regexp.Compile(args[0])
	ts.Check(err)
	deadline := time.After(patience)

	// Back off, because each start takes CPU time that the nodes need.
	for pause := 250 * time.Millisecond; ; pause = min(pause*3/2, time.Second) {
		err := ts.Exec(args[1], args[2:]...)
		if done(pattern, err) {
			return
		}

		if errors.Is(err, context.DeadlineExceeded) {
			ts.Fatalf("the pattern %s did not appear before the deadline for all scripts", args[0])
		}
		select {
		case <-deadline:
			ts.Fatalf("the pattern %s did not appear within %v", args[0], patience)
		case <-time.After(pause):
		}
	}
}

// exits returns the command "statusN PATTERN COMMAND…", which requires that a command exits with that
// status and that its standard error matches.
func exits(status int) func(*testscript.TestScript, bool, []string) {
	return func(ts *testscript.TestScript, neg bool, args []string) {
		if neg || len(args) < 2 {
			ts.Fatalf("usage: status%d PATTERN COMMAND…", status)
		}
		if err := ts.Exec(args[1], args[2:]...); !exitedWith(err, status) {
			ts.Fatalf("command %v ended with %v, want exit status %d", args[1:], err, status)
		}
		if stderr := ts.ReadFile("stderr"); !regexp.MustCompile(args[0]).MatchString(stderr) {
			ts.Fatalf("stderr does not match %s", args[0])
		}
	}
}

// exitedWith reports whether a command exited with the given status.
func exitedWith(err error, status int) bool {
	var exit *exec.ExitError
	return errors.As(err, &exit) && exit.ExitCode() == status
}

// halt is the command "halt FILE": it suspends the process whose ID is in FILE, as if its machine had
// vanished. The process resumes on SIGCONT, and at the latest when the script ends, because the script
// waits for it.
func halt(ts *testscript.TestScript, neg bool, args []string) {
	if neg || len(args) != 1 {
		ts.Fatalf("usage: halt FILE")
	}
	pid, err := strconv.Atoi(strings.TrimSpace(ts.ReadFile(args[0])))
	ts.Check(err)
	ts.Check(syscall.Kill(pid, syscall.SIGSTOP))
	ts.Defer(func() { _ = syscall.Kill(pid, syscall.SIGCONT) }) // the process may already have exited
}

func TestEveryCommandHasHelpAndExample(t *testing.T) {
	t.Parallel()
	var visit func(*cobra.Command)
	visit = func(cmd *cobra.Command) {
		if cmd.Short == "" {
			t.Errorf("command %s has no Short description, want one", cmd.CommandPath())
		}
		if !cli.IsGroup(cmd) && cmd.Example == "" {
			t.Errorf("command %s has no Example, want one", cmd.CommandPath())
		}
		for line := range strings.Lines(cmd.Long) {
			if utf8.RuneCountInString(line) > 111 {
				t.Errorf("%s: a line of its help is longer than 110 characters: %s", cmd.CommandPath(), line)
			}
		}

		for _, sub := range cmd.Commands() {
			visit(sub)
		}
	}
	visit(newRootCommand(cli.New(nil, nil, nil)))
}
