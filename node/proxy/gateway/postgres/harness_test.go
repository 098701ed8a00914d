package postgres_test

import (
	"bytes"
	"context"
	"encoding/binary"
	"errors"
	"fmt"
	"io"
	"maps"
	"net"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/google/go-cmp/cmp"

	"github.com/iapmesh/iapmesh/node/proxy/gate"
	"github.com/iapmesh/iapmesh/node/proxy/gateway"
	"github.com/iapmesh/iapmesh/node/proxy/gateway/postgres"
	"github.com/iapmesh/iapmesh/node/resource"
	"github.com/iapmesh/iapmesh/policy"
)

// These tests play the roles of both the user and the database, following
// https://www.postgresql.org/docs/18/protocol-flow.html. e2e/postgres_linux_test.go tests with real ones.

func u32(n int) string { return string(binary.BigEndian.AppendUint32(nil, uint32(n))) }

func msg(kind byte, body string) string { return string(kind) + u32(4+len(body)) + body }

func firstMessage(code int, body string) string { return u32(8+len(body)) + u32(code) + body }

func startup(minor int, settings ...string) string {
	return firstMessage(3<<16|minor, strings.Join(settings, "\x00")+"\x00\x00")
}

func query(sql string) string       { return msg('Q', sql+"\x00") }
func parse(name, sql string) string { return msg('P', name+"\x00"+sql+"\x00\x00\x00") }
func execute(portal string) string  { return msg('E', portal+"\x00"+u32(0)) }
func complete(tag string) string    { return msg('C', tag+"\x00") }
func failure(code, text string) string {
	return msg('E', "SERROR\x00C"+code+"\x00M"+text+"\x00\x00")
}

func bind(portal, name string, values ...string) string {
	body := portal + "\x00" + name + "\x00\x00\x00" + u32(len(values))[2:]
	for _, v := range values {
		body += u32(len(v)) + v
	}
	return msg('B', body+"\x00\x00")
}

const (
	syncs    = "S\x00\x00\x00\x04"
	copyDone = "c\x00\x00\x00\x04"
	parsed   = "1\x00\x00\x00\x04"
	bound    = "2\x00\x00\x00\x04"
	ready    = "Z\x00\x00\x00\x05I"
	copyIn   = "G\x00\x00\x00\x07\x00\x00\x00"
	row      = "D\x00\x00\x00\x06\x00\x00"
	loggedIn = "R\x00\x00\x00\x08\x00\x00\x00\x00"
	key      = "\x00\x00\x00\x07seal"

	cancelCode = 1234<<16 | 5678
	tlsCode    = 1234<<16 | 5679
)

// peer is the test's end of one of the gateway's connections.
type peer struct {
	conn net.Conn

	mu      sync.Mutex
	got     bytes.Buffer
	stalled chan struct{} // if not nil, the peer stops reading until this is closed
}

func newPeer() (*peer, net.Conn) {
	own, other := net.Pipe()
	p := &peer{conn: own}
	go io.Copy(p, own)
	return p, other
}

func (p *peer) Write(b []byte) (int, error) {
	p.mu.Lock()
	stalled := p.stalled
	p.got.Write(b)
	p.mu.Unlock()
	if stalled != nil {
		<-stalled
	}
	return len(b), nil
}

// sends writes messages to the gateway, and returns once the gateway is blocked again.
func (p *peer) sends(messages ...string) {
	go io.WriteString(p.conn, strings.Join(messages, ""))
	synctest.Wait()
}

// received returns the bytes that have arrived since the last call.
func (p *peer) received() string {
	synctest.Wait()
	p.mu.Lock()
	defer p.mu.Unlock()
	return string(p.got.Next(p.got.Len()))
}

// harness is a gateway connection under test, and also acts as its permit. It runs in a synctest bubble.
type harness struct {
	t          *testing.T
	gateway    *postgres.Gateway
	stream     gateway.Stream
	interrupt  func() // set after the login
	user, db   *peer
	cancelConn *peer // the database's end of the connection for the first cancel request
	ctx        context.Context
	end        context.CancelCauseFunc
	content    bool
	disk       chan error   // if not nil, each call of Record waits for a value from it
	wait       atomic.Int64 // the delay that Spend returns
	served     chan error
	dials      atomic.Int32
	resent     atomic.Int32 // cancel requests with the key, after the first one on cancelConn

	mu     sync.Mutex
	events []gate.Event
	syncs  int
}

func (h *harness) Context() context.Context { return h.ctx }
func (h *harness) Err() error               { return context.Cause(h.ctx) }
func (h *harness) RecordsContent() bool     { return h.content }

func (h *harness) Spend(int) time.Duration { return time.Duration(h.wait.Load()) }

func (h *harness) Authorize(op policy.Operation) error {
	if op.Account != "reader" {
		return gate.ErrDenied
	}
	if !h.stream.Route.Postgres.Opens(op.Database) {
		return gate.ErrNoDatabase
	}
	return nil
}

func (h *harness) Record(events ...gate.Event) error {
	h.mu.Lock()
	disk := h.disk
	h.mu.Unlock()
	if disk != nil {
		if err := <-disk; err != nil {
			return err
		}
	}

	h.mu.Lock()
	defer h.mu.Unlock()
	for _, e := range events {
		if size := len(fmt.Sprint(e.Detail)); size > 8<<10 || len(e.Content) > 8<<10 {
			h.t.Errorf("an event has %d bytes of details and %d bytes of content, want at most 8 KiB each",
				size, len(e.Content))
		}
	}
	h.events = append(h.events, events...)
	h.syncs++
	return h.Err()
}

func newHarness(t *testing.T) *harness {
	h := &harness{t: t, gateway: &postgres.Gateway{}, served: make(chan error, 1)}
	h.ctx, h.end = context.WithCancelCause(context.Background())
	h.stream = gateway.Stream{
		Permit: h, User: "ana@example.com", RequestID: "4f1c",
		Route:   &resource.Route{Postgres: &resource.Postgres{Accounts: map[string]string{"reader": "its-secret"}}},
		Secret:  func(name string) (string, error) { return "value of " + name, nil },
		Refusal: func(err error) string { return "refused: " + err.Error() },
	}
	h.stream.LeftRunning = func() {}
	h.stream.OnInterrupt = func(f func()) { h.interrupt = f }
	h.stream.Quota, _ = new(gate.Gate).OpenQuota(gate.Caller{}) // the first connection cannot exceed the limit

	var second net.Conn
	h.user, h.stream.Client = newPeer()
	h.db, h.stream.Server = newPeer()
	h.cancelConn, second = newPeer()
	h.stream.Dial = func(ctx context.Context) (net.Conn, error) {
		if h.dials.Add(1) == 1 {
			return second, ctx.Err()
		}
		return h.dialAgain(), ctx.Err()
	}

	t.Cleanup(func() {
		for _, p := range []*peer{h.user, h.db, h.cancelConn} {
			p.conn.Close()
		}
		elapse(time.Hour) // the gateway may still be waiting for its budget
	})
	return h
}

// dialAgain returns a connection to a fake server that reads one cancel request and then closes the
// connection.
func (h *harness) dialAgain() net.Conn {
	near, far := net.Pipe()
	go func() {
		defer far.Close()
		want := firstMessage(cancelCode, key)
		got := make([]byte, len(want))
		if _, err := io.ReadFull(far, got); err == nil && string(got) == want {
			h.resent.Add(1)
		}
	}()
	return near
}

func (h *harness) serve() *harness {
	go func() { h.served <- h.gateway.Serve(&h.stream) }()
	return h
}

// logsIn completes a login, and discards the messages and events that it produced.
func (h *harness) logsIn() *harness { return h.logsInWithKey(key) }

func (h *harness) logsInWithKey(key string) *harness {
	h.serve().user.sends(startup(0, "user", "reader"))
	h.db.sends(loggedIn, msg('K', key), ready)
	h.user.received()
	h.db.received()
	h.mu.Lock()
	defer h.mu.Unlock()
	h.events, h.syncs = nil, 0
	return h
}

func (h *harness) wantReceived(p *peer, messages ...string) {
	h.t.Helper()
	if got, want := p.received(), strings.Join(messages, ""); got != want {
		h.t.Errorf("the peer received %.300q, want %.300q", got, want)
	}
}

// wantFatalError checks the FATAL error that the user receives when the connection ends.
func (h *harness) wantFatalError(code, text string) {
	h.t.Helper()
	got := h.user.received()
	if !strings.Contains(got, "FATAL\x00C"+code+"\x00") || !strings.Contains(got, text) {
		h.t.Errorf("the user received %q, want FATAL error %s with %q", got, code, text)
	}
	if err := <-h.served; err == nil || errors.Is(err, io.EOF) {
		h.t.Errorf("Serve returned %v, want an error other than EOF as the reason for the audit log", err)
	}
}

// recorded waits until all delayed results have been recorded, and returns the events.
func (h *harness) recorded() []gate.Event {
	elapse(2 * time.Second)
	h.mu.Lock()
	defer h.mu.Unlock()
	return slices.Clone(h.events)
}

// wantRecorded checks the recorded events, ignoring their durations.
func (h *harness) wantRecorded(want ...string) {
	h.t.Helper()
	var got []string
	for _, e := range h.recorded() {
		line := strings.TrimSpace(e.Detail["event"] + " " + e.Detail["statement"])
		for _, name := range slices.Sorted(maps.Keys(e.Detail)) {
			if !slices.Contains([]string{"event", "statement", "piece", "last", "duration_ms"}, name) {
				line += ", " + name + "=" + e.Detail[name]
			}
		}
		got = append(got, line+string(e.Content))
	}
	if diff := cmp.Diff(want, got); diff != "" {
		h.t.Errorf("events (-want +got):\n%s", diff)
	}
}

// run runs a parallel subtest with a new harness in a synctest bubble.
func run(t *testing.T, name string, test func(*harness)) {
	t.Run(name, func(t *testing.T) {
		t.Parallel()
		synctest.Test(t, func(t *testing.T) { test(newHarness(t)) })
	})
}

// elapse advances the fake clock of the synctest bubble, and waits until all goroutines are blocked.
func elapse(d time.Duration) {
	time.Sleep(d)
	synctest.Wait()
}
