package ssh_test

import (
	"errors"
	"fmt"
	"io"
	"net"
	"slices"
	"strconv"
	"strings"
	"testing"
	"testing/synctest"
	"time"
	"unicode/utf8"

	"golang.org/x/crypto/ssh"

	"github.com/iapmesh/iapmesh/node/proxy/gate"
	"github.com/iapmesh/iapmesh/testkit/must"
)

// connected logs a user in to a route that records content and allows forwarding.
func connected(t *testing.T) *proxiedConn {
	l := newProxiedConn(t)
	l.content, l.stream.Route.SSH.Forward = true, true
	must.Do(t, l.connect("deploy"))
	return l
}

func TestCommandChannelClosesOnlyAfterAllOutputIsDelivered(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		l := connected(t)
		user, server := l.startCommand(false)
		_, _ = io.WriteString(user, "secret input")
		must.Do(t, user.CloseWrite())
		if got := readAll(server); got != "secret input" {
			t.Errorf("the server read %q, want \"secret input\"", got)
		}

		// The output exceeds the user's window, so the rest is still buffered in the gateway when the server
		// disconnects.
		output := strings.Repeat("o", 3<<20)
		_, _ = io.WriteString(server.Stderr(), "e")
		synctest.Wait()
		_, _ = io.WriteString(server, output)
		_, _ = server.SendRequest("exit-status", false, []byte{0, 0, 0, 3})
		must.Do(t, errors.Join(server.Close(), l.server.Close()))
		synctest.Wait()

		if got, stderr := readAll(user), readAll(user.Stderr()); got != output || stderr != "e" {
			t.Errorf("the user read %d bytes of stdout and the stderr %q, want 3 MiB and \"e\"", len(got), stderr)
		}
		if r := <-user.requests; r == nil || r.Type != "exit-status" || r.Payload[3] != 3 {
			t.Errorf("the user received the request %v, want exit-status 3", r)
		}

		<-l.served
		must.Do(t, l.err)
		if got := strings.Join(l.recorded("output", ""), ""); got != "e"+output[:64<<10-1] {
			t.Errorf("%d bytes are recorded, want the first 64 KiB", len(got))
		}
		if got := l.recorded("end", "last"); len(got) != 1 {
			t.Errorf("end events of the recording = %q, want one", got)
		}
	})
}

// heldWrites is a connection whose writes block while the test keeps a value in hold.
type heldWrites struct {
	net.Conn
	hold chan struct{}
}

func (c heldWrites) Write(p []byte) (int, error) {
	c.hold <- struct{}{}
	<-c.hold
	return c.Conn.Write(p)
}

// OpenSSH confirms the close of a channel once it has written all output, for example to a pager. It discards
// the rest of the output if the connection ends before that.
func TestConnectionStaysOpenUntilClientHasReadAllOutput(t *testing.T) {
	t.Parallel()
	for _, revoked := range []bool{false, true} {
		synctest.Test(t, func(t *testing.T) {
			l, hold := newProxiedConn(t), make(chan struct{}, 1)
			l.userEnd = heldWrites{l.userEnd, hold}
			must.Do(t, l.connect("deploy"))
			user, server := l.startCommand(false)

			hold <- struct{}{}
			_, _ = io.WriteString(server, "output")
			must.Do(t, errors.Join(server.Close(), l.server.Close()))
			select {
			case <-l.served:
				t.Error("the connection ended before the user closed the channel")
			case <-time.After(time.Hour):
			}

			if revoked { // a revocation does not wait for the user
				l.end(errors.New("revoked"))
				<-l.served
			}
			<-hold
			<-l.served
			if got := readAll(user); got != "output" {
				t.Errorf("the user read %q, want \"output\"", got)
			}
		})
	}
}

// In this test the user closes the channel as soon as the output ends, as ssh does.
func TestExitStatusIsDeliveredWhenClientClosesChannelAtEOF(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		l := connected(t)
		user, server := l.startCommand(false)
		go func() {
			readAll(user)
			_ = user.Close()
		}()

		must.Do(t, server.CloseWrite())
		time.Sleep(time.Hour)
		_, _ = server.SendRequest("exit-status", false, make([]byte, 4))
		_ = server.Close()
		if r := <-user.requests; r == nil {
			t.Error("the user received no exit status")
		}
	})
}

// The test uses sizes around the points at which the SSH library starts writing a packet in two parts.
func TestPacketsNearWriteBufferSizeAreFlushedImmediately(t *testing.T) {
	t.Parallel()
	for _, cipher := range []string{ssh.CipherAES128GCM, ssh.CipherAES128CTR} {
		synctest.Test(t, func(t *testing.T) {
			l := newProxiedConn(t)
			l.stream.Route.SSH.Forward = true
			l.client.Config = ssh.Config{Ciphers: []string{cipher}, MACs: []string{ssh.HMACSHA256}}
			must.Do(t, l.connect("deploy"))

			user, server := l.open("direct-tcpip", target("db", 1))
			for _, around := range []int{4 << 10, 8 << 10} {
				for n := around - 64; n < around+16; n++ {
					_, _ = server.Write(make([]byte, n))
					_, err := io.ReadFull(user, make([]byte, n))
					must.Do(t, err)
				}
			}
		})
	}
}

func TestTerminalIsRecorded(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		l := connected(t)
		user, server := l.open("session", nil)
		l.wantForwarded(user, server, "pty-req", pty(132, 43))
		l.wantForwarded(user, server, "env", append(sshString("LANG"), sshString("C")...))
		l.wantForwarded(user, server, "shell", nil)
		l.wantForwarded(user, server, "window-change", size(100, 30))
		l.wantForwarded(user, server, "signal", sshString("INT"))

		_, _ = io.WriteString(user, "password")
		output := strings.Repeat("o", 100<<10)
		_, _ = io.WriteString(server, output)
		must.Do(t, server.Close())

		if got, recorded := readAll(user), strings.Join(l.recorded("output", ""), ""); got != output || recorded != got {
			t.Errorf("the user read %d bytes and %d are recorded, want the whole 100 KiB in both", len(got), len(recorded))
		}
		if got := fmt.Sprint(l.recorded("resize", "columns"), l.recorded("resize", "rows"),
			l.recorded("shell", "channel")); got != "[132 100] [43 30] [1]" {
			t.Errorf("recorded columns, rows and shell channels = %s, want [132 100] [43 30] [1]", got)
		}
	})
}

// The audit log is slow in this test, and then either succeeds or fails.
func TestNothingIsForwardedBeforeItIsRecorded(t *testing.T) {
	t.Parallel()
	// Each case prepares a step. passed reports whether the other end has received it, and shown returns what
	// the user reads.
	type step struct {
		do     func()
		passed func() bool
		shown  func() string
	}

	request := func(name string, payload []byte) func(*proxiedConn) step {
		return func(l *proxiedConn) step {
			user, server := l.open("session", nil)
			return step{func() { _, _ = user.SendRequest(name, false, payload) },
				func() bool { return len(server.requests) > 0 }, func() string { return readAll(user.Stderr()) }}
		}
	}

	output := func(stream func(channelEnd) io.ReadWriter) func(*proxiedConn) step {
		return func(l *proxiedConn) step {
			user, server := l.startCommand(true)
			read := make(chan string, 1)
			go func() {
				got := make([]byte, 100)
				n, _ := stream(user).Read(got)
				read <- string(got[:n])
			}()
			got := ""
			return step{func() { _, _ = io.WriteString(stream(server), "output") }, func() bool {
				if len(read) > 0 {
					got = <-read
				}
				return got == "output"
			}, func() string { return got + readAll(user.Stderr()) }}
		}
	}

	input := func(request, text string, data []byte) func(*proxiedConn) step {
		return func(l *proxiedConn) step {
			l.stream.Route.Audit.Input = true
			user, server := l.startProgram(false, request, text)
			read := make(chan struct{}, 1)
			go func() {
				if _, err := io.ReadFull(server, make([]byte, len(data))); err == nil {
					read <- struct{}{}
				}
			}()
			return step{func() { _, _ = user.Write(data) }, func() bool { return len(read) > 0 },
				func() string { return readAll(user.Stderr()) }}
		}
	}

	for name, prepare := range map[string]func(*proxiedConn) step{
		"input": input("shell", "", []byte("rm file\n")), "file": input("subsystem", "sftp", opens("file", 1)),
		"exec": request("exec", sshString("id")), "subsystem": request("subsystem", sshString("sftp")),
		"shell":  request("shell", nil),
		"stdout": output(func(e channelEnd) io.ReadWriter { return e }), "stderr": output(channelEnd.Stderr),
		"forward": func(l *proxiedConn) step {
			refused := make(chan error, 1)
			return step{func() {
				_, _, err := l.user.OpenChannel("direct-tcpip", target("db", 5432))
				refused <- err
			}, func() bool { return len(l.channels) > 0 }, func() string { return (<-refused).Error() }}
		},
	} {
		for _, result := range []error{nil, gate.ErrNotRecorded} {
			t.Run(fmt.Sprint(name, " ", result), func(t *testing.T) {
				t.Parallel()
				synctest.Test(t, func(t *testing.T) {
					l := connected(t)
					s, synced := prepare(l), make(chan struct{})
					l.setDisk(func() error {
						<-synced
						return result
					})

					go s.do()
					if synctest.Wait(); s.passed() {
						t.Error("the step was forwarded before its audit record was on disk")
					}

					close(synced)
					if synctest.Wait(); s.passed() != (result == nil) {
						t.Errorf("forwarded = %t, want it forwarded only if recording succeeded", result != nil)
					}
					if result == nil {
						return
					}

					if <-l.served; !errors.Is(l.err, result) {
						t.Errorf("Serve returned %v, want %v", l.err, result)
					}
					if got := s.shown(); !strings.Contains(got, "refusal: "+result.Error()) {
						t.Errorf("the user read %q, want a refusal with the recording error", got)
					}
				})
			})
		}
	}
}

func TestCommandIsRecordedWhole(t *testing.T) {
	t.Parallel()
	for _, command := range []string{"x" + strings.Repeat("€", 43690) + "y", strings.Repeat("\xff\"", 5000)} {
		synctest.Test(t, func(t *testing.T) {
			l := connected(t)
			user, server := l.open("session", nil)
			l.wantForwarded(user, server, "exec", sshString(command))

			parts, numbers := l.recorded("command", "command"), l.recorded("command", "part")
			for i, part := range parts {
				if len(part) > 8<<10 || !utf8.ValidString(part) || numbers[i] != fmt.Sprintf("%d/%d", i+1, len(parts)) {
					t.Errorf("part %s has %d bytes, want at most 8 KiB of valid UTF-8, numbered in order", numbers[i], len(part))
				}
			}

			got := strings.Join(parts, "")
			if l.recorded("command", "quoted")[0] == "true" {
				got, _ = strconv.Unquote(got)
			}
			if got != command {
				t.Errorf("%d bytes of the command are recorded, want %d", len(got), len(command))
			}
		})
	}

	synctest.Test(t, func(t *testing.T) {
		l := connected(t)
		user, server := l.open("session", nil)
		_, _ = user.SendRequest("exec", true, sshString(strings.Repeat("x", 128<<10+1)))
		if got := readAll(user.Stderr()); !strings.Contains(got, "longer than 128 KiB") || <-server.requests != nil {
			t.Errorf("the user's stderr = %q, want \"longer than 128 KiB\" and the command not forwarded", got)
		}

		l.startCommand(false)
		_, _ = l.userEnd.Write([]byte{0x7f, 0, 0, 0})
		if <-l.served; l.err == nil || !strings.Contains(l.err.Error(), "max packet length") {
			t.Errorf("after an oversized packet Serve returned %v, want \"max packet length\"", l.err)
		}
	})
}

func TestUnsupportedOrMalformedRequestsAreRefused(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		l := connected(t)
		refused := func(from, to channelEnd, name string, payload []byte) {
			t.Helper()
			_, _ = from.SendRequest(name, false, payload)
			if synctest.Wait(); len(to.requests) > 0 {
				t.Errorf("request %s with payload %q was forwarded, want it refused", (<-to.requests).Type, payload)
			}
		}

		user, server := l.open("session", nil)
		refused(user, server, "auth-agent-req@openssh.com", nil)
		refused(user, server, "x11-req", nil)
		refused(user, server, "exec", nil)
		refused(user, server, "exec", append(sshString("id"), sshString("more")...))
		refused(user, server, "pty-req", sshString("xterm"))
		refused(server, user, "exec", sshString("id"))

		l.wantForwarded(user, server, "subsystem", sshString("sftp"))
		refused(user, server, "pty-req", pty(80, 24))
		refused(user, server, "exec", sshString("id"))
		_, _ = io.WriteString(server, "a file")
		must.Do(t, server.Close())
		if got := readAll(user) + fmt.Sprint(l.recorded("subsystem", "subsystem"), l.recorded("output", "")); got !=
			"a file[sftp] []" {
			t.Errorf("output read by the user, recorded subsystems and recorded output = %s, want a file[sftp] []", got)
		}

		go func() {
			r := <-l.requests
			if r.Type != "keepalive@openssh.com" || len(r.Payload) > 0 {
				t.Errorf("the server received the request %s %q, want only an empty keepalive", r.Type, r.Payload)
			}
			_ = r.Reply(true, []byte{0, 0, 0, 80})
		}()
		if ok, _, err := l.user.SendRequest("unknown@example.com", true, sshString("text")); ok || err != nil {
			t.Errorf("unknown global request: granted = %t, error = %v; want it refused without an error", ok, err)
		}
	})
}

func (l *proxiedConn) refusesChannel(kind string, data []byte, why string) {
	l.t.Helper()
	if _, _, err := l.user.OpenChannel(kind, data); err == nil || !strings.Contains(err.Error(), why) {
		l.t.Errorf("opening a %s channel: got error %v, want one that contains %q", kind, err, why)
	}
}

func TestLocalPortForwardingRelaysDataAndRecordsOnlyTarget(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		l := newProxiedConn(t)
		must.Do(t, l.connect("deploy"))
		l.refusesChannel("direct-tcpip", target("db", 5432), "does not allow forwarding")
	})

	synctest.Test(t, func(t *testing.T) {
		l := connected(t)
		l.refusesChannel("direct-streamlocal@openssh.com", sshString("/run/docker.sock"), "Only sessions")
		l.refusesChannel("direct-tcpip", target(strings.Repeat("x", 256), 1), "no host and port")
		l.refusesChannel("direct-tcpip", target("db", 1<<16+22), "no host and port")
		go func() { _ = (<-l.channels).Reject(ssh.ConnectionFailed, "nobody listens") }()
		l.refusesChannel("direct-tcpip", target("db", 1), "nobody listens")

		// The user sends more than the server's window, and closes the channel immediately.
		user, server := l.open("direct-tcpip", target("::1", 5432))
		_, _ = io.WriteString(server, "hello")
		must.Do(t, server.CloseWrite())
		greeting, input := readAll(user), strings.Repeat("i", 3<<20)
		_, _ = io.WriteString(user, input)
		must.Do(t, user.Close())
		synctest.Wait()
		if got := readAll(server); greeting != "hello" || got != input {
			t.Errorf("the user read %q and the server read %d bytes, want \"hello\" and 3 MiB", greeting, len(got))
		}
		if got := l.recorded("forward", "target"); !slices.Equal(got, []string{"db:1", "[::1]:5432"}) ||
			l.recorded("output", "") != nil {
			t.Errorf("recorded targets = %q, want db:1 and [::1]:5432, and no recorded data", got)
		}
	})
}

func TestChannelsBeyondLimitAreRefused(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		l := connected(t)
		// Neither end reads, so both directions are stuck when the user closes the channel.
		user, server := l.startCommand(false)
		for _, e := range []channelEnd{user, server} {
			go func() { _, _ = e.Write(make([]byte, 5<<20)) }()
		}

		for range 63 {
			l.open("session", nil)
		}
		l.refusesChannel("session", nil, "64 open channels")

		time.Sleep(time.Second)
		must.Do(t, user.Close())
		synctest.Wait()
		l.startCommand(false)
	})
}

func TestRevocationClosesBothConnectionsPromptly(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		l := connected(t)
		idle, _ := l.startCommand(true)
		stuck, server := l.startCommand(false)
		_, _ = server.Write(make([]byte, 3<<20))
		time.Sleep(time.Second)

		revoked, began := errors.New("revoked"), time.Now()
		l.end(revoked)
		_ = l.server.Wait()
		if time.Since(began) > 0 {
			t.Errorf("the server's connection ended after %s, want immediately", time.Since(began))
		}
		if got := readAll(idle.Stderr()); got != "\r\nrefusal: revoked\r\n" {
			t.Errorf("the user's stderr = %q, want the reason for the revocation", got)
		}
		if <-l.served; !errors.Is(l.err, revoked) || time.Since(began) >= time.Second {
			t.Errorf("Serve returned %v after %s, want the revocation error within a second", l.err, time.Since(began))
		}
		if got := len(readAll(stuck)); got > 2<<20 {
			t.Errorf("the user received %d bytes, want at most the 2 MiB sent before the revocation", got)
		}
	})
}

// FuzzRequest checks that every forwarded request that starts a program is recorded exactly as the server
// receives it.
func FuzzRequest(f *testing.F) {
	f.Add("exec", sshString("id"))
	f.Add("subsystem", sshString("\xff"))
	f.Add("pty-req", pty(1<<32-1, 0))
	f.Fuzz(func(t *testing.T, name string, payload []byte) {
		synctest.Test(t, func(t *testing.T) {
			l := connected(t)
			user, server := l.open("session", nil)
			_, _ = user.SendRequest(name, false, payload)
			time.Sleep(time.Minute)

			event := map[string]string{"exec": "command", "subsystem": "subsystem"}[name]
			if event == "" || len(server.requests) == 0 {
				return
			}

			got := strings.Join(l.recorded(event, event), "")
			if slices.Contains(l.recorded(event, "quoted"), "true") {
				got, _ = strconv.Unquote(got)
			}
			if r := <-server.requests; string(r.Payload) != string(sshString(got)) {
				t.Errorf("the server received %q but the audit log has %q, want the same text", r.Payload, got)
			}
		})
	})
}
