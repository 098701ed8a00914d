package mysql_test

import (
	"context"
	"crypto/tls"
	"fmt"
	"io"
	"net"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"testing/synctest"
	"time"

	"github.com/iapmesh/iapmesh/node/proxy/gateway/mysqlwire"
)

// fakeServer accepts the logins that the gateway makes on its own, for example to send a KILL. Its
// handshake follows https://dev.mysql.com/doc/dev/mysql-server/latest/page_protocol_connection_phase.html.
type fakeServer struct {
	name     string
	port     string      // client port of the connection with ID 4711; empty if there is no such connection
	password string      // empty for the default password
	tls      *tls.Config // nil if the server does not support TLS
	refusal  string      // an error to send instead of the greeting
	answer   string      // the response to every statement; empty for normal responses

	mu  sync.Mutex
	got []string // "login USER", "denied USER", "aborted", and the statements other than the identity query
}

func (f *fakeServer) note(text string) {
	f.mu.Lock()
	defer f.mu.Unlock()
	f.got = append(f.got, text)
}

// seen returns the entries of f.got that start with prefix.
func (f *fakeServer) seen(prefix string) []string {
	synctest.Wait()
	f.mu.Lock()
	defer f.mu.Unlock()
	return slices.DeleteFunc(slices.Clone(f.got), func(s string) bool { return !strings.HasPrefix(s, prefix) })
}

func (f *fakeServer) dial(context.Context) (net.Conn, error) {
	near, far := net.Pipe()
	go f.serve(far)
	return closable{near}, nil
}

// buffered is a connection whose writes do not wait for the reader, so that both sides of a TLS handshake
// can write at once.
type buffered struct {
	net.Conn
	writes chan []byte
}

func (b buffered) Write(p []byte) (int, error) {
	b.writes <- slices.Clone(p)
	return len(p), nil
}

func (f *fakeServer) serve(raw net.Conn) {
	out := buffered{raw, make(chan []byte, 100)}
	defer close(out.writes)
	go func() {
		defer raw.Close()
		for p := range out.writes {
			_, _ = raw.Write(p)
		}
	}()

	conn := f.logIn(out)
	for conn != nil {
		command, err := (&mysqlwire.Exchange{ReadWriter: conn}).Receive()
		if err != nil || command[0] != 0x03 {
			return
		}

		sql, answer := string(command[1:]), packets(1, ok)
		if strings.Contains(sql, "processlist") {
			answer = identityRow(true, "9", f.name, f.port)
		} else {
			f.note(sql)
		}
		if f.answer != "" {
			answer = packets(1, f.answer)
		}
		_, _ = io.WriteString(conn, answer)
	}
}

// logIn runs the server side of a login. It returns nil if the login fails.
func (f *fakeServer) logIn(conn net.Conn) net.Conn {
	if f.refusal != "" {
		_, _ = io.WriteString(conn, packets(0, f.refusal))
		return nil
	}
	_, _ = io.WriteString(conn, greeting(mysqlwire.NativePassword))

	x := mysqlwire.Exchange{ReadWriter: conn, Next: 1}
	payload, err := x.Receive()
	if err == nil && len(payload) == len(new(mysqlwire.Login).Head()) {
		conn = tls.Server(conn, f.tls)
		x.ReadWriter = conn
		payload, err = x.Receive()
	}
	if err != nil {
		f.note("aborted")
		return nil
	}

	l, _ := mysqlwire.ParseLogin(payload, ^mysqlwire.Capabilities(0))
	want := f.password
	if want == "" {
		want = password
	}
	if !slices.Equal(l.Proof, mysqlwire.Prove(mysqlwire.NativePassword, want, []byte(nonce))) {
		f.note(fmt.Sprintf("denied %s with %d bytes", l.User, len(l.Proof)))
		_ = x.Send([]byte(failure(1045, "Access denied")))
		return nil
	}
	f.note("login " + l.User)
	_ = x.Send([]byte(ok))
	return conn
}

// identityRow returns the response to the identity query. An empty port means that no connection has the
// ID.
func identityRow(withEOF bool, ownID, server, port string) string {
	counted := func(text string) string { return string([]byte{byte(len(text))}) + text }
	process := "\xfb"
	if port != "" {
		process = counted("Query:proxy:" + port)
	}

	answer := []string{"\x03", column, column, column}
	if withEOF {
		answer = append(answer, eof)
	}
	return packets(1, append(answer, counted(ownID)+counted(server)+process, eof)...)
}

// elapse advances the fake clock of the synctest bubble, and waits until all goroutines are blocked.
func elapse(d time.Duration) {
	time.Sleep(d)
	synctest.Wait()
}

// balancer dials its servers in turn.
func balancer(servers ...*fakeServer) func(context.Context) (net.Conn, error) {
	var dials atomic.Int32
	return func(ctx context.Context) (net.Conn, error) {
		return servers[int(dials.Add(1)-1)%len(servers)].dial(ctx)
	}
}
