package main

import (
	"context"
	"errors"
	"fmt"
	"io"
	"net/http"
	"os"
	"regexp"
	"strings"
	"sync"
	"testing"
	"unicode/utf8"

	"golang.org/x/sys/unix"

	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
	"github.com/iapmesh/iapmesh/testkit/must"
	"github.com/iapmesh/iapmesh/testkit/nodetest"
	"github.com/iapmesh/iapmesh/testkit/tier"
)

// screen collects what a command writes to its terminal.
type screen struct {
	mu   sync.Mutex
	text strings.Builder
}

func (s *screen) Write(p []byte) (int, error) {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.text.Write(p)
}

var colorOrReturn = regexp.MustCompile("\x1b\\[[0-9]+m|\r")

// String returns the output so far, without colors.
func (s *screen) String() string {
	s.mu.Lock()
	defer s.mu.Unlock()
	return colorOrReturn.ReplaceAllString(s.text.String(), "")
}

// startOnTerminal runs a command with a pseudo-terminal as its standard output. done is closed once the
// command has ended and the screen has all of its output.
func (c *commandLine) startOnTerminal(ctx context.Context, args ...string) (_ *screen, done chan struct{}) {
	c.t.Helper()
	master, err := os.OpenFile("/dev/ptmx", os.O_RDWR|unix.O_NOCTTY, 0)
	if err != nil {
		c.t.Skipf("no pseudo-terminals: %v", err)
	}
	number, err := unix.IoctlGetInt(int(master.Fd()), unix.TIOCGPTN)
	if err := errors.Join(err, unix.IoctlSetPointerInt(int(master.Fd()), unix.TIOCSPTLCK, 0)); err != nil {
		c.t.Fatal(err)
	}
	tty := must.Get(os.OpenFile(fmt.Sprint("/dev/pts/", number), os.O_RDWR|unix.O_NOCTTY, 0))

	go func() {
		defer tty.Close()
		args = append(args, "--profile", c.profile, "--timeout", patience.String())
		if status := run(ctx, args, strings.NewReader(""), tty, c.t.Output()); status != 0 {
			c.t.Errorf("iapmesh %s: exit status = %d, want 0", strings.Join(args, " "), status)
		}
	}()

	shown := &screen{}
	done = make(chan struct{})
	go func() {
		defer close(done)
		defer master.Close()
		_, _ = io.Copy(shown, master) // ends with an error when the terminal is closed
	}()
	return shown, done
}

func (c *commandLine) onTerminal(args ...string) string {
	c.t.Helper()
	shown, done := c.startOnTerminal(c.t.Context(), args...)
	<-done
	c.t.Logf("iapmesh %s:\n%s", strings.Join(args, " "), shown)
	return shown.String()
}

func TestQueryAuditPrintsReadableTableOnTerminal(t *testing.T) {
	t.Parallel()
	tier.Long(t)

	mesh := nodetest.Start(t, "eu-west")
	line, region := newCommandLine(t, mesh), mesh.In("eu-west")
	ana := region.SignIn("ana@example.com")
	region.Serves(ana, http.StatusOK)
	mesh.Block(ana.Subject)
	mesh.RevokeKey(mesh.IssueKey("edge", nil).ID, iapmeshv1.Cascade_CASCADE_KEEP)
	line.eventually([]string{"route=echo", "action=revoke.user", "action=key.revoke"}, "query", "audit")

	changes := line.onTerminal("query", "audit", "--kind", "change")
	if !regexp.MustCompile(`(?s)Blocked ana@example.com.* Done .*Revoked key edge`).MatchString(changes) {
		t.Error("the table does not describe the changes in sentences, want \"Blocked ana@example.com\" and \"Revoked key edge\"")
	}

	piped, _ := line.run("query", "audit", "--route", "echo", "--kind", "outcome")
	request := regexp.MustCompile(`of request (\S+)`).FindStringSubmatch(piped)[1]
	for _, filter := range [][]string{nil, {"--request", request}} {
		table := line.onTerminal(append([]string{"query", "audit"}, filter...)...)
		for _, want := range []string{
			`(?m)^TIME \(UTC\) +WHO +ACTIVITY +ANSWER +WHERE$`,
			`ana@example.com \S+ +GET .* Allowed \(200\) +eu-west-1\n`,
		} {
			if !regexp.MustCompile(want).MatchString(table) {
				t.Errorf("the table for %q does not match %s", filter, want)
			}
		}
		for row := range strings.SplitSeq(table, "\n") {
			if n := utf8.RuneCountInString(row); n > 120 {
				t.Errorf("a line has %d characters, want at most 120: %s", n, row)
			}
		}
	}

	decisions, _ := line.run("query", "audit", "--route", "echo", "--kind", "decision")
	table := line.onTerminal("query", "audit", "--route", "echo")
	if got, want := strings.Count(table, " GET "), strings.Count(decisions, "\n"); got != want {
		t.Errorf("the table has %d rows, want one for each of the %d requests", got, want)
	}

	// The other formats do not depend on the terminal, and -o wide is what a pipe gets by default.
	for terminalFormat, pipeFormat := range map[string]string{"wide": "table", "json": "json", "csv": "csv"} {
		search := []string{"query", "audit", "--request", request, "-o"}
		want, _ := line.run(append(search, pipeFormat)...)
		if got := line.onTerminal(append(search, terminalFormat)...); got != strings.ReplaceAll(want, "\r", "") {
			t.Errorf("-o %s on a terminal:\n%s\nwant:\n%s", terminalFormat, got, want)
		}
	}

	ctx, interrupt := context.WithCancel(t.Context())
	shown, done := line.startOnTerminal(ctx, "query", "audit", "--follow")
	defer func() {
		interrupt()
		<-done
	}()
	region.Serves(region.SignIn("bob@example.com"), http.StatusOK)
	mesh.Eventually("--follow prints the new request", func() bool {
		return regexp.MustCompile(`bob@example.com \S+ +GET `).MatchString(shown.String())
	})
}

func TestRevokeKeyPrintsCascadeModeOnceOnTerminal(t *testing.T) {
	t.Parallel()
	tier.Long(t)

	mesh := nodetest.Start(t, "eu-west")
	line := newCommandLine(t, mesh)
	first := mesh.UseKey("edge", iapmeshv1.Role_ROLE_PROXY)
	second := mesh.RotateKey(first).ID

	piped, _ := line.run("revoke", "key", "edge", "--cascade", "keep", "--dry-run")
	if n := strings.Count(piped, " (edge), cascade keep"); n != 2 {
		t.Errorf("piped output has %d lines about keys, want 2:\n%s", n, piped)
	}

	got := line.onTerminal("revoke", "key", "edge", "--cascade", "keep")
	if strings.Count(got, "cascade keep") != 1 || !strings.Contains(got, "keys "+second+", "+first) {
		t.Errorf("want the cascade once and both keys, got:\n%s", got)
	}
}
