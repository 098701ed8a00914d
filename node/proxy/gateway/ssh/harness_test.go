package ssh_test

import (
	"context"
	"crypto/ed25519"
	"errors"
	"io"
	"net"
	"slices"
	"sync"
	"testing"
	"time"

	"golang.org/x/crypto/ssh"

	"github.com/iapmesh/iapmesh/node/proxy/gate"
	"github.com/iapmesh/iapmesh/node/proxy/gateway"
	sshgateway "github.com/iapmesh/iapmesh/node/proxy/gateway/ssh"
	"github.com/iapmesh/iapmesh/node/resource"
	"github.com/iapmesh/iapmesh/policy"
	"github.com/iapmesh/iapmesh/testkit/must"
)

// permit is a fake gate permit that allows the account deploy and stores the recorded events.
type permit struct {
	ctx     context.Context
	end     context.CancelCauseFunc
	content bool

	mu     sync.Mutex
	disk   func() error // called by Record, so that a test can delay or fail it; may be nil
	events []gate.Event
}

func (p *permit) Context() context.Context { return p.ctx }
func (p *permit) Err() error               { return context.Cause(p.ctx) }
func (p *permit) RecordsContent() bool     { return p.content }
func (p *permit) Spend(int) time.Duration  { return 0 }

func (p *permit) Authorize(op policy.Operation) error {
	if op.Account != "deploy" {
		return gate.ErrDenied
	}
	return nil
}

func (p *permit) Record(events ...gate.Event) error {
	p.mu.Lock()
	disk := p.disk
	p.mu.Unlock()
	if disk != nil {
		if err := disk(); err != nil {
			return err
		}
	}

	p.mu.Lock()
	defer p.mu.Unlock()
	for _, e := range events {
		p.events = append(p.events, gate.Event{Detail: e.Detail, Content: slices.Clone(e.Content)})
	}
	return nil
}

func (p *permit) setDisk(disk func() error) {
	p.mu.Lock()
	defer p.mu.Unlock()
	p.disk = disk
}

// recorded returns the detail key of every event with the given name. An empty key returns the events'
// content.
func (p *permit) recorded(event, key string) (values []string) {
	p.mu.Lock()
	defer p.mu.Unlock()
	for _, e := range p.events {
		if e.Detail["event"] == event {
			values = append(values, e.Detail[key]+string(e.Content))
		}
	}
	return values
}

// proxiedConn is a connection from a user through the gateway to a server. The test plays both ends, inside
// a synctest bubble.
type proxiedConn struct {
	*permit
	t          *testing.T
	stream     gateway.Stream
	keys       sshgateway.Keys
	serverKeys []ssh.Signer
	userEnd    net.Conn
	serverEnd  net.Conn
	served     chan struct{}
	err        error // the result of Serve; valid once served is closed

	client   ssh.ClientConfig // configuration of the user's SSH client; dial completes it
	user     *ssh.Client
	banner   string
	server   *ssh.ServerConn
	cert     *ssh.Certificate // the certificate that the gateway presented to the server
	channels <-chan ssh.NewChannel
	requests <-chan *ssh.Request
}

func newKey(t *testing.T) ssh.Signer {
	t.Helper()
	_, private, _ := ed25519.GenerateKey(nil)
	key, err := ssh.NewSignerFromKey(private)
	must.Do(t, err)
	return key
}

func always(key ssh.Signer) func() (ssh.Signer, error) {
	return func() (ssh.Signer, error) { return key, nil }
}

// pipe returns a buffered in-memory connection. SSH needs the buffer, because both ends start with a write.
func pipe() (net.Conn, net.Conn) {
	a, innerA := net.Pipe()
	b, innerB := net.Pipe()
	pass := func(to, from net.Conn) {
		_, _ = io.Copy(to, from)
		_, _ = io.Copy(io.Discard, from)
		to.Close()
	}
	go pass(innerA, innerB)
	go pass(innerB, innerA)
	return a, b
}

func newProxiedConn(t *testing.T) *proxiedConn {
	l := &proxiedConn{t: t, permit: &permit{}, serverKeys: []ssh.Signer{newKey(t)}, served: make(chan struct{}),
		keys: sshgateway.Keys{Host: always(newKey(t)), CA: always(newKey(t))}}
	l.ctx, l.end = context.WithCancelCause(context.Background())
	l.stream = gateway.Stream{
		Tell:   func(string) {},
		Permit: l.permit, Route: &resource.Route{SSH: &resource.SSH{}},
		Upstream: resource.Upstream{URL: "ssh://build.internal:22", HostKey: authorizedKey(l.serverKeys[0])},
		User:     "ana@example.com", Subject: "okta/00u1", RequestID: "4f1c",
		Refusal: func(err error) string { return "refusal: " + err.Error() },
	}
	l.stream.Route.Name = "build"
	l.stream.Quota, _ = new(gate.Gate).OpenQuota(gate.Caller{}) // cannot fail, because this is the caller's first connection
	l.stream.Client, l.userEnd = pipe()
	l.stream.Server, l.serverEnd = pipe()
	return l
}

func authorizedKey(key ssh.Signer) string { return string(ssh.MarshalAuthorizedKey(key.PublicKey())) }

// serve starts the gateway. At the end of the test the user disconnects, and all goroutines must then exit.
func (l *proxiedConn) serve() {
	go func() {
		defer close(l.served)
		l.err = sshgateway.Serve(&l.stream, l.keys)
	}()
	l.t.Cleanup(func() {
		l.userEnd.Close()
		<-l.served
		l.serverEnd.Close()
	})
}

// connect logs the user in to a server that trusts the gateway's current CA.
func (l *proxiedConn) connect(account string) error {
	ca, _ := l.keys.CA()
	return l.connectTrusting(account, ca)
}

func (l *proxiedConn) connectTrusting(account string, ca ssh.Signer) error {
	checker := &ssh.CertChecker{IsUserAuthority: func(key ssh.PublicKey) bool {
		return string(ssh.MarshalAuthorizedKey(key)) == authorizedKey(ca)
	}}
	cfg := &ssh.ServerConfig{PublicKeyCallback: func(c ssh.ConnMetadata, key ssh.PublicKey) (*ssh.Permissions, error) {
		l.cert, _ = key.(*ssh.Certificate)
		return checker.Authenticate(c, key)
	}}
	for _, key := range l.serverKeys {
		cfg.AddHostKey(key)
	}

	var server sync.WaitGroup
	defer server.Wait()
	server.Go(func() { l.server, l.channels, l.requests, _ = ssh.NewServerConn(l.serverEnd, cfg) })
	return l.dial(account)
}

// dial runs the user's side of connect.
func (l *proxiedConn) dial(account string) error {
	l.serve()
	c, channels, requests, err := ssh.NewClientConn(l.userEnd, "build:22", &ssh.ClientConfig{
		User: account, Config: l.client.Config, ClientVersion: l.client.ClientVersion,
		HostKeyCallback: func(_ string, _ net.Addr, key ssh.PublicKey) error {
			if host, _ := l.keys.Host(); string(ssh.MarshalAuthorizedKey(key)) != authorizedKey(host) {
				return errors.New("another host key")
			}
			return nil
		},
		BannerCallback: func(text string) error {
			l.banner += text
			return nil
		},
	})
	if err == nil {
		l.user = ssh.NewClient(c, channels, requests)
	}
	return err
}

// channelEnd is one end of an SSH channel.
type channelEnd struct {
	ssh.Channel
	requests <-chan *ssh.Request
}

// open opens a channel, which the server accepts.
func (l *proxiedConn) open(kind string, data []byte) (user, server channelEnd) {
	l.t.Helper()
	var accepting sync.WaitGroup
	accepting.Go(func() { server.Channel, server.requests, _ = (<-l.channels).Accept() })
	var err error
	user.Channel, user.requests, err = l.user.OpenChannel(kind, data)
	must.Do(l.t, err)
	accepting.Wait()
	return user, server
}

// wantForwarded sends a channel request, and checks that it reaches the server unchanged.
func (l *proxiedConn) wantForwarded(user, server channelEnd, name string, payload []byte) {
	l.t.Helper()
	go func() {
		if r := <-server.requests; r != nil {
			_ = r.Reply(r.Type == name && string(r.Payload) == string(payload), nil)
		}
	}()
	if ok, err := user.SendRequest(name, true, payload); !ok {
		l.t.Fatalf("the %s request did not reach the server unchanged (error %v)", name, err)
	}
}

// startCommand opens a session and starts a command, with or without a terminal.
func (l *proxiedConn) startCommand(terminal bool) (user, server channelEnd) {
	l.t.Helper()
	user, server = l.open("session", nil)
	if terminal {
		l.wantForwarded(user, server, "pty-req", pty(132, 43))
	}
	l.wantForwarded(user, server, "exec", sshString("make"))
	return user, server
}

func sshString(s string) []byte { return ssh.Marshal(struct{ S string }{s}) }

func size(columns, rows uint32) []byte {
	return ssh.Marshal(struct{ Columns, Rows, Width, Height uint32 }{Columns: columns, Rows: rows})
}

func pty(columns, rows uint32) []byte {
	return slices.Concat(sshString("xterm"), size(columns, rows), sshString(""))
}

func target(host string, port uint32) []byte {
	return ssh.Marshal(struct {
		Host       string
		Port       uint32
		Origin     string
		OriginPort uint32
	}{host, port, "127.0.0.1", 1})
}

func readAll(r io.Reader) string {
	data, _ := io.ReadAll(r) // a channel only ever ends with io.EOF
	return string(data)
}
