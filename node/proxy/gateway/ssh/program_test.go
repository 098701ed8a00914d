package ssh_test

import (
	"fmt"
	"io"
	"slices"
	"strings"
	"testing"
	"testing/synctest"

	"golang.org/x/crypto/ssh"

	"github.com/iapmesh/iapmesh/testkit/must"
)

// startProgram opens a session and sends the given request, with text as its payload. A shell request has
// no text.
func (l *proxiedConn) startProgram(terminal bool, request, text string) (user, server channelEnd) {
	l.t.Helper()
	user, server = l.open("session", nil)
	if terminal {
		l.wantForwarded(user, server, "pty-req", pty(80, 24))
	}
	l.wantForwarded(user, server, request, payloadOf(text))
	return user, server
}

func payloadOf(text string) []byte {
	if text == "" {
		return nil
	}
	return sshString(text)
}

func TestInputIsRecordedOnlyIfEnabledAndWithoutTerminal(t *testing.T) {
	t.Parallel()
	input := "rm file\n" + strings.Repeat("#", 100<<10)
	for name, c := range map[string]struct {
		on, terminal, recorded bool
		request, text          string
	}{
		"a script":          {on: true, request: "shell", recorded: true},
		"a command":         {on: true, request: "exec", text: "sh", recorded: true},
		"another subsystem": {on: true, request: "subsystem", text: "netconf", recorded: true},
		"by default":        {request: "shell"},
		"a terminal":        {on: true, terminal: true, request: "shell"},
		"a command in one":  {on: true, terminal: true, request: "exec", text: "sudo id"},
		"SFTP":              {on: true, request: "subsystem", text: "sftp"},
	} {
		synctest.Test(t, func(t *testing.T) {
			l := connected(t)
			l.stream.Route.Audit.Input = c.on
			user, server := l.startProgram(c.terminal, c.request, c.text)

			_, _ = io.WriteString(user, input)
			must.Do(t, user.CloseWrite())
			if got := readAll(server); got != input {
				t.Errorf("%s: the server read %d bytes, want the whole input", name, len(got))
			}

			want, cuts := "", []string(nil)
			if c.recorded {
				want, cuts = input[:64<<10], []string{"input"}
			}
			if got := strings.Join(l.recorded("input", ""), ""); got != want || !slices.Equal(l.recorded("cut", "of"), cuts) {
				t.Errorf("%s: %d bytes of input are recorded with the cuts %q, want the first 64 KiB and one cut if input is recorded, and otherwise nothing",
					name, len(got), l.recorded("cut", "of"))
			}
		})
	}
}

func TestKeystrokesAreNotRecordedIfTheServerGivesNoTerminal(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		l := connected(t)
		l.stream.Route.Audit.Input = true
		user, server := l.open("session", nil)
		_, _ = user.SendRequest("pty-req", false, pty(80, 24))
		must.Do(t, (<-server.requests).Reply(false, nil))
		l.wantForwarded(user, server, "shell", nil)
		if got := sendInPieces(user, server, []byte("password"), 1); got != "password" || l.recorded("input", "") != nil {
			t.Errorf("the server read %q and the recorded input is %q, want \"password\" and nothing recorded",
				got, l.recorded("input", ""))
		}
	})
}

func TestExitIsRecorded(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		l := newProxiedConn(t) // this route records no content
		must.Do(t, l.connect("deploy"))

		for _, exit := range []ssh.Request{
			{Type: "exit-status", Payload: []byte{0, 0, 0, 3}},
			{Type: "exit-signal", Payload: slices.Concat(sshString("KILL"), []byte{0}, sshString(""), sshString(""))},
			{Type: "xon-xoff"},
		} {
			user, server := l.startCommand(false)
			for range 2 {
				_, _ = server.SendRequest(exit.Type, false, exit.Payload)
			}
			must.Do(t, server.Close())
			readAll(user)
		}

		must.Do(t, l.user.Close())
		<-l.served
		got := fmt.Sprintf("%q", [][]string{l.recorded("exit", "channel"), l.recorded("exit", "status"),
			l.recorded("exit", "signal")})
		if got != `[["1" "2"] ["3" ""] ["" "KILL"]]` {
			t.Errorf("recorded channels, statuses and signals = %s, want status 3 on channel 1 and signal KILL on channel 2",
				got)
		}
	})
}

// wantRefused checks that the channel is closed with a message that gives the reason, and that the refusal
// is recorded.
func (l *proxiedConn) wantRefused(user channelEnd, why string) {
	l.t.Helper()
	if got := readAll(user.Stderr()); !strings.Contains(got, why) || !strings.HasPrefix(got, "iapmesh: ") {
		l.t.Errorf("the user's stderr = %q, want %q", got, why)
	}
	if got := l.recorded("refused", "reason"); len(got) == 0 || !strings.Contains(got[len(got)-1], why) {
		l.t.Errorf("the recorded refusals are %q, want %q", got, why)
	}
}

func TestRouteRefusesShellsWithoutATerminal(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		l := connected(t)
		l.stream.Route.SSH.ShellNeedsTerminal = true

		for _, asksForTerminal := range []bool{false, true} {
			user, server := l.open("session", nil)
			if asksForTerminal { // the server denies the terminal
				_, _ = user.SendRequest("pty-req", false, pty(80, 24))
				must.Do(t, (<-server.requests).Reply(false, nil))
			}
			_, _ = user.SendRequest("shell", true, nil)
			l.wantRefused(user, "a shell without a terminal")
			if r := <-server.requests; r != nil {
				t.Errorf("the server received a %s request, want the shell not forwarded", r.Type)
			}
		}

		l.startProgram(true, "shell", "")
		l.startProgram(false, "exec", "id")
		l.startProgram(false, "subsystem", "sftp")
	})
}

func TestRouteRefusesSFTP(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		l := connected(t)
		l.stream.Route.SSH.RefuseSFTP = true
		user, server := l.open("session", nil)
		_, _ = user.SendRequest("subsystem", true, sshString("sftp"))
		l.wantRefused(user, "does not allow SFTP")
		if r := <-server.requests; r != nil {
			t.Errorf("the server received a %s request, want the subsystem not forwarded", r.Type)
		}

		for _, request := range []string{"exec", "subsystem"} {
			user, server = l.startProgram(false, request, "/usr/lib/sftp-server")
			_, _ = user.Write(hello())
			l.wantRefused(user, "does not allow SFTP")
			if got := readAll(server); got != "" {
				t.Errorf("the server read %q, want no SFTP data", got)
			}
		}

		user, server = l.startProgram(false, "exec", "cat >file")
		const almost = "\x00\x00\x00\x05\x01\x00\x00\x01 and more"
		_, _ = io.WriteString(user, almost)
		must.Do(t, user.CloseWrite())
		if got := readAll(server); got != almost {
			t.Errorf("the server read %q, want input that only resembles SFTP to pass unchanged", got)
		}
	})
}
