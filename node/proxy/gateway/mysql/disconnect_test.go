package mysql_test

import (
	"errors"
	"io"
	"net"
	"sync/atomic"
	"syscall"
	"testing"
	"testing/synctest"

	"github.com/iapmesh/iapmesh/node/proxy/gateway"
	"github.com/iapmesh/iapmesh/node/proxy/tunnel"
)

// resetConn is a connection that the server ends with a TCP reset.
type resetConn struct {
	net.Conn
	failsWrites atomic.Bool
}

func (c *resetConn) Read(p []byte) (int, error) {
	n, err := c.Conn.Read(p)
	if errors.Is(err, io.EOF) {
		err = syscall.ECONNRESET
	}
	return n, err
}

func (c *resetConn) Write(p []byte) (int, error) {
	if c.failsWrites.Load() {
		return 0, syscall.EPIPE
	}
	return c.Conn.Write(p)
}

func TestServerDisconnectIsRelayedWithoutExtraErrorPacket(t *testing.T) {
	t.Parallel()
	for name, tc := range map[string]struct {
		command, lastWords string
		failsWrites        bool
	}{
		"idle":              {},
		"before the answer": {command: query("SELECT 1")},
		"within the answer": {command: query("SELECT 1"), lastWords: packets(1, "\x01", column, eof, "\x01a")},
		"while it is sent":  {query("INSERT"), packets(1, "\xff\x81\x04#08S01packet too large"), true},
	} {
		synctest.Test(t, func(t *testing.T) {
			conn := &resetConn{}
			l := loggedIn(t, classic, func(l *proxiedConn) { conn.Conn, l.stream.Server = l.stream.Server, conn })
			conn.failsWrites.Store(tc.failsWrites)
			l.user.sends(tc.command)
			if tc.lastWords != "" {
				l.server.sends(tc.lastWords)
			}
			l.server.conn.Close()

			<-l.served
			if got := l.user.received(); got != tc.lastWords || l.err == nil {
				t.Errorf("%s: the user received %q and Serve returned %v, want only the server's last bytes and an error",
					name, got, l.err)
			}

			notice, _ := errors.AsType[*gateway.Notice](l.err)
			passesReset := notice != nil && notice.Text == tunnel.ServerReset
			if passesReset != (tc.command == "") {
				t.Errorf("%s: the reset is passed to the user = %t, want true only for an idle connection", name, passesReset)
			}
		})
	}
}
