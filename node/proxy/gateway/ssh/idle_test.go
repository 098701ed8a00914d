package ssh_test

import (
	"io"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"golang.org/x/crypto/ssh"

	"github.com/iapmesh/iapmesh/node/proxy/gate"
	"github.com/iapmesh/iapmesh/testkit/must"
)

func TestIdleConnectionIsClosedAfterTimeout(t *testing.T) {
	t.Parallel()
	const timeout = 15 * time.Minute
	for name, activity := range map[string]func(l *proxiedConn, user, server channelEnd){
		"input":  func(_ *proxiedConn, user, _ channelEnd) { _, _ = io.WriteString(user, "a") },
		"output": func(_ *proxiedConn, _, server channelEnd) { _, _ = io.WriteString(server, "a") },
		"resize": func(l *proxiedConn, user, server channelEnd) {
			l.wantForwarded(user, server, "window-change", size(80, 24))
		},
		"silent command": func(l *proxiedConn, _, _ channelEnd) { l.startCommand(false) },
		"slow download through a forwarded port": func(l *proxiedConn, _, _ channelEnd) {
			user, server := l.open("direct-tcpip", target("db", 1))
			data := make([]byte, 3<<20) // more than the user's window
			_, _ = server.Write(data)
			time.Sleep(time.Hour)
			_, err := io.ReadFull(user, data)
			must.Do(l.t, err)
		},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			synctest.Test(t, func(t *testing.T) {
				l := newProxiedConn(t)
				l.stream.Route.SSH.Forward = true
				l.stream.Idle = gate.NewIdleTimer(l.end)
				l.stream.Idle.SetTimeout(timeout)
				must.Do(t, l.connect("deploy"))
				go ssh.DiscardRequests(l.requests)
				user, server := l.startCommand(true)

				time.Sleep(time.Minute)
				activity(l, user, server)

				time.Sleep(timeout - time.Second)
				l.sendsKeepAlives(user, server)

				time.Sleep(2 * time.Second)
				if l.Err() == nil {
					t.Fatal("the idle connection is still open")
				}
				if got := readAll(user.Stderr()); !strings.Contains(got, "15 minutes of inactivity") {
					t.Errorf("the user's stderr = %q, want \"15 minutes of inactivity\"", got)
				}
			})
		})
	}
}

// sendsKeepAlives sends global and channel keep-alives from both sides. Each must get a reply.
func (l *proxiedConn) sendsKeepAlives(user, server channelEnd) {
	l.t.Helper()
	go ssh.DiscardRequests(server.requests)

	for _, name := range []string{"keepalive@openssh.com", "keepalive@lag.net", "winadj@putty.projects.tartarus.org"} {
		for _, conn := range []ssh.Conn{l.user, l.server} {
			_, _, err := conn.SendRequest(name, true, nil)
			must.Do(l.t, err)
		}
		for _, channel := range []channelEnd{user, server} {
			_, err := channel.SendRequest(name, true, nil)
			must.Do(l.t, err)
		}
	}
}
