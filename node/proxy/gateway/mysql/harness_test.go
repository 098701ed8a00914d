package mysql_test

import (
	"bytes"
	"context"
	"io"
	"net"
	"strconv"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/iapmesh/iapmesh/node/proxy/gate"
	"github.com/iapmesh/iapmesh/node/proxy/gateway"
	"github.com/iapmesh/iapmesh/node/proxy/gateway/mysql"
	"github.com/iapmesh/iapmesh/node/proxy/gateway/mysqlwire"
	"github.com/iapmesh/iapmesh/node/resource"
	"github.com/iapmesh/iapmesh/policy"
)

// These tests play the roles of both the user and the database. e2e/mysql_linux_test.go tests with real
// ones.

const (
	password   = "of the database"
	nonce      = "01234567890123456789"
	ok         = "\x00\x00\x00\x02\x00\x00\x00"
	clientPort = "50000" // the proxy's source port, as the server sees it
	column     = "\x03def"
	eof        = "\xfe\x00\x00\x02\x00"
)

// packets encodes payloads as MySQL packets with sequence numbers from first. It splits payloads that are
// too long for one packet.
func packets(first byte, payloads ...string) string {
	var b []byte
	for _, p := range payloads {
		for more := true; more; first++ {
			size := min(len(p), mysqlwire.MaxPayload)
			b = append(mysqlwire.AppendHeader(b, size, first), p[:size]...)
			p, more = p[size:], size == mysqlwire.MaxPayload
		}
	}
	return string(b)
}

func query(sql string) string { return packets(0, "\x03"+sql) }

func failure(number uint16, message string) string {
	return string((&mysqlwire.Error{Number: number, State: "42000", Message: message}).Payload())
}

// peer is the test's end of one of the gateway's connections.
type peer struct {
	conn net.Conn

	mu  sync.Mutex
	got bytes.Buffer
}

// closable makes a pipe return net.ErrClosed after Close, as a TCP connection does.
type closable struct{ net.Conn }

func (c closable) Read(p []byte) (int, error) {
	n, err := c.Conn.Read(p)
	if err == io.ErrClosedPipe { //nolint:errorlint // a pipe does not wrap it
		err = net.ErrClosed
	}
	return n, err
}

func newPeer() (*peer, net.Conn) {
	own, other := net.Pipe()
	p := &peer{conn: own}
	go io.Copy(p, own)
	return p, closable{other}
}

func (p *peer) Write(b []byte) (int, error) {
	p.mu.Lock()
	defer p.mu.Unlock()
	return p.got.Write(b)
}

// sends writes data to the gateway, and returns once the gateway is blocked again.
func (p *peer) sends(data string) {
	go io.WriteString(p.conn, data)
	synctest.Wait()
}

// received returns the bytes that have arrived since the last call.
func (p *peer) received() string {
	synctest.Wait()
	p.mu.Lock()
	defer p.mu.Unlock()
	defer p.got.Reset()
	return p.got.String()
}

// proxiedConn is a connection from a user through the gateway to a database. It also acts as the gateway's
// permit, which allows only the account reader.
type proxiedConn struct {
	t            *testing.T
	ctx          context.Context
	end          context.CancelCauseFunc
	content      bool
	user, server *peer
	dialed       chan *peer
	stream       gateway.Stream
	served       chan struct{}
	err          error // the result of Serve; valid once served is closed
	budgetWait   atomic.Int64
	leftRunning  atomic.Bool

	// Options may change these before the gateway starts.
	gateway    *mysql.Gateway
	serverName string
	id         uint32
	pid        string // process ID of the user's client program

	mu     sync.Mutex
	disk   func() error // called by Record, so that a test can delay or fail it; may be nil
	events []gate.Event
}

func (l *proxiedConn) Context() context.Context { return l.ctx }
func (l *proxiedConn) Err() error               { return context.Cause(l.ctx) }
func (l *proxiedConn) RecordsContent() bool     { return l.content }
func (l *proxiedConn) Spend(int) time.Duration  { return time.Duration(l.budgetWait.Load()) }

func (l *proxiedConn) Authorize(op policy.Operation) error {
	if op.Account != "reader" {
		return gate.ErrDenied
	}
	return nil
}

func (l *proxiedConn) Record(events ...gate.Event) error {
	l.mu.Lock()
	disk := l.disk
	l.mu.Unlock()
	if disk != nil {
		if err := disk(); err != nil {
			return err
		}
	}

	l.mu.Lock()
	defer l.mu.Unlock()
	l.events = append(l.events, events...)
	return nil
}

func (l *proxiedConn) setDisk(disk func() error) {
	l.mu.Lock()
	defer l.mu.Unlock()
	l.disk = disk
}

// recorded returns one string for each event whose name is in the space-separated list names. The string is
// the event's details for keys, joined by "|", followed by its content.
func (l *proxiedConn) recorded(names string, keys ...string) (all []string) {
	time.Sleep(2 * time.Second) // results are recorded with a delay
	synctest.Wait()

	l.mu.Lock()
	defer l.mu.Unlock()
	for _, e := range l.events {
		if !strings.Contains(" "+names+" ", " "+e.Detail["event"]+" ") {
			continue
		}
		var values []string
		for _, key := range keys {
			values = append(values, e.Detail[key])
		}
		all = append(all, strings.Join(values, "|")+string(e.Content))
	}
	return all
}

func greeting(method string) string { return greetingWithID(method, 4711) }

func greetingWithID(method string, id uint32) string {
	g := mysqlwire.Greeting{Version: "9.6.0", Connection: id, Nonce: []byte(nonce), Capabilities: ^mysqlwire.Capabilities(0),
		Method: method}
	return packets(0, string(g.Payload()))
}

func login(account string, capabilities mysqlwire.Capabilities, more ...mysqlwire.Attribute) string {
	l := mysqlwire.Login{Capabilities: capabilities, User: account, Proof: []byte("of the user"), Database: "shop",
		Attributes: []mysqlwire.Attribute{{Name: "program_name", Value: "mysql"}, {Name: "iapmesh_user", Value: "bob"}}}
	l.Attributes = append(l.Attributes, more...)
	return packets(1, string(l.Payload()))
}

// classic is the capability set of a client that expects an EOF packet after the column definitions.
const classic = mysqlwire.Understood &^ mysqlwire.DeprecateEOF

// newProxiedConn starts the gateway. At the end of the test the user disconnects, and all goroutines must
// then exit.
func newProxiedConn(t *testing.T, options ...func(*proxiedConn)) *proxiedConn {
	l := &proxiedConn{t: t, content: true, served: make(chan struct{}), dialed: make(chan *peer, 10),
		gateway: &mysql.Gateway{}, serverName: "a", id: 4711}
	l.ctx, l.end = context.WithCancelCause(context.Background())
	l.stream = gateway.Stream{Permit: l, User: "ana@example.com", RequestID: "4f1c",
		Route:   &resource.Route{MySQL: &resource.MySQL{Accounts: map[string]string{"reader": "shop-reader"}}},
		Secret:  func(string) (string, error) { return password, nil },
		Refusal: func(err error) string { return "refusal: " + err.Error() },
		Dial: func(context.Context) (net.Conn, error) {
			p, conn := newPeer()
			l.dialed <- p
			return conn, nil
		}}
	l.stream.LeftRunning = func() { l.leftRunning.Store(true) }
	l.stream.Quota, _ = new(gate.Gate).OpenQuota(gate.Caller{}) // the first connection cannot exceed the limit
	l.user, l.stream.Client = newPeer()
	l.server, l.stream.Server = newPeer()
	for _, option := range options {
		option(l)
	}

	context.AfterFunc(l.ctx, func() { l.stream.Server.Close() })
	go func() {
		defer close(l.served)
		l.err = l.gateway.Serve(&l.stream)
	}()

	t.Cleanup(func() {
		l.user.conn.Close()
		<-l.served
		l.end(nil)
		for len(l.dialed) > 0 {
			(<-l.dialed).conn.Close()
		}
		l.server.conn.Close()
	})
	return l
}

// authenticates runs the login up to and including the server's OK packet.
func (l *proxiedConn) authenticates(capabilities mysqlwire.Capabilities) {
	l.server.sends(greetingWithID(mysqlwire.NativePassword, l.id))
	l.user.sends(login("reader", capabilities, mysqlwire.Attribute{Name: "_pid", Value: l.pid}))
	l.server.sends(packets(2, ok))
}

func loggedIn(t *testing.T, capabilities mysqlwire.Capabilities, options ...func(*proxiedConn)) *proxiedConn {
	l := newProxiedConn(t, options...)
	l.authenticates(capabilities)
	l.server.sends(identityRow(capabilities&mysqlwire.DeprecateEOF == 0, strconv.Itoa(int(l.id)), l.serverName,
		clientPort))
	if got := l.user.received(); !strings.HasSuffix(got, packets(2, ok)) {
		t.Fatalf("at the end of the login the user received %q, want OK", got)
	}
	l.server.received()
	return l
}

// wantForwarded sends a command and its response, and checks that both arrive unchanged. The next command
// must be held until the last byte of the response, and no longer.
func (l *proxiedConn) wantForwarded(command string, answer ...string) {
	l.t.Helper()
	ping, first := packets(0, "\x0e"), byte(len(command)/mysqlwire.MaxPayload+1)
	l.user.sends(command + ping)
	all := packets(first, answer...)
	got := l.server.received()

	if all != "" {
		l.server.sends(all[:len(all)-1])
		if got += l.server.received(); got != command {
			l.t.Fatalf("command %.60q: before the end of the response the database received %.60q, want only that command",
				command, got)
		}
		l.server.sends(all[len(all)-1:])
	}
	if got += l.server.received(); got != command+ping {
		l.t.Fatalf("command %.60q: after the response the database received %.60q, want the command and the next ping",
			command, got)
	}

	l.server.sends(packets(1, ok))
	if got := l.user.received(); got != all+packets(1, ok) {
		l.t.Fatalf("command %.60q: the user received %.200q, want the unchanged response", command, got)
	}
}

// wantFinalError waits until the connection ends, and checks the error in the last packet that the user
// received.
func (l *proxiedConn) wantFinalError(number uint16, text string) {
	l.t.Helper()
	<-l.served
	got := l.user.received()
	e := mysqlwire.ParseError([]byte(got[max(0, strings.LastIndexByte(got, mysqlwire.Failure)):]))
	if e.Number != number || !strings.Contains(e.Message, text) || l.err == nil {
		l.t.Errorf("the user received %.200q and Serve returned %v, want MySQL error %d with %q", got, l.err, number, text)
	}
}

func inBubble(t *testing.T, test func(*testing.T)) {
	t.Parallel()
	synctest.Test(t, test)
}
