package peerpool_test

import (
	"bytes"
	"context"
	"io"
	"net"
	"net/http"
	"strconv"
	"strings"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/iapmesh/iapmesh/internal/wait"
	"github.com/iapmesh/iapmesh/node/proxy/internal/peerpool"
)

const mib = 1 << 20

// peer is an HTTP server behind a simulated network link that delays packets in virtual time. It also
// implements the pool's Host interface.
type peer struct {
	t        *testing.T
	pool     *peerpool.Pool
	accepted chan net.Conn

	rtt          time.Duration
	budget       int64
	largeMesh    bool
	oldRelease   bool // the peer runs an older release, which has no ledger
	ledger       atomic.Pointer[peerpool.Ledger]
	unreadBudget int64
	dialSlots    chan struct{}             // if set, it limits concurrent dials
	outage       atomic.Pointer[time.Time] // the link is down until this time

	draining, vanished, busy atomic.Bool
	dials, open              atomic.Int64 // number of connections dialed so far, and number still open
	forgotten                atomic.Int64 // number of initial connections that a firewall resets when they are used
	stalled                  atomic.Int64 // number of initial connections that deliver their packets ten seconds late
	dropped                  atomic.Int64 // number of initial connections whose packets a firewall drops
	muted                    atomic.Int64 // like dropped, but only packets from the peer are dropped
	charged                  atomic.Int64 // bytes charged for unread responses
	reserved, sent, served   atomic.Int64
	severed                  chan struct{} // closing this channel closes all existing connections
}

type (
	connKey   struct{}
	streamKey struct{}
	execKey   struct{}
)

func withPeer(t *testing.T, test func(*testing.T, *peer)) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		p := &peer{t: t, accepted: make(chan net.Conn), severed: make(chan struct{}),
			rtt: 150 * time.Millisecond, budget: 1 << 30, unreadBudget: 1 << 30}
		p.ledger.Store(peerpool.NewLedger())
		p.outage.Store(new(time.Time))
		p.pool = peerpool.New(peerpool.Config{Name: "peer", Host: p, Dial: p.dial, DialAhead: p.dial,
			DialTime: func() time.Duration { return 2 * p.rtt },
			NewTransport: func(p http.Protocols) *http.Transport {
				return &http.Transport{Protocols: &p, MaxIdleConnsPerHost: 8}
			}})

		conns := 0
		s := &http.Server{Handler: p, Protocols: new(http.Protocols), ReadHeaderTimeout: 10 * time.Second,
			HTTP2: &http.HTTP2Config{MaxReceiveBufferPerConnection: 128 << 10, MaxReceiveBufferPerStream: 64 << 10},
			ConnContext: func(ctx context.Context, _ net.Conn) context.Context {
				conns++
				return context.WithValue(ctx, connKey{}, strconv.Itoa(conns))
			}}
		s.Protocols.SetHTTP1(true)
		s.Protocols.SetUnencryptedHTTP2(true)
		go s.Serve(p)

		t.Cleanup(func() {
			p.pool.Close()
			advance(time.Minute)
			if n := p.reserved.Load() + p.charged.Load(); n != 0 {
				t.Errorf("%d bytes are still reserved or charged after Close, want 0", n)
			}
			close(p.severed)
			s.Close()
			advance(time.Minute)
		})

		test(t, p)
	})
}

func advance(d time.Duration) {
	time.Sleep(d)
	synctest.Wait()
}

func (p *peer) SmallMesh() bool                 { return !p.largeMesh }
func (*peer) IsStream(ctx context.Context) bool { return ctx.Value(streamKey{}) != nil }

func (*peer) HasSideEffects(ctx context.Context) bool { return ctx.Value(execKey{}) != nil }

func (p *peer) Reserve(bytes int64) func() {
	release := func() { p.reserved.Add(-bytes) }
	if p.reserved.Add(bytes) > p.budget {
		release()
		return nil
	}
	return release
}

func (p *peer) ResponseBuffer(context.Context) func(int64) bool {
	var size int64
	return func(bytes int64) bool {
		if p.charged.Add(bytes-size) > p.unreadBudget && bytes > size {
			p.charged.Add(size - bytes)
			return false
		}
		size = bytes
		return true
	}
}

// retransmitted returns the time at which a packet sent now gets through, given TCP's exponential backoff
// during an outage.
func (p *peer) retransmitted(timeout time.Duration) time.Time {
	at := time.Now()
	for ; at.Before(*p.outage.Load()); timeout *= 2 {
		at = at.Add(timeout)
	}
	return at
}

func (*peer) Addr() net.Addr { return &net.TCPAddr{} }

func (p *peer) Close() error {
	close(p.accepted)
	return nil
}

func (p *peer) Accept() (net.Conn, error) {
	if c, ok := <-p.accepted; ok {
		return c, nil
	}
	return nil, net.ErrClosed
}

func (p *peer) dial(context.Context) (net.Conn, error) {
	if p.dialSlots != nil {
		p.dialSlots <- struct{}{}
		defer func() { <-p.dialSlots }()
	}

	number := p.dials.Add(1)
	const timeout = 5 * time.Second
	delay := time.Until(p.retransmitted(time.Second))
	wait.Sleep(context.Background(), min(delay, timeout))
	if delay > timeout {
		return nil, context.DeadlineExceeded
	}

	wait.Sleep(context.Background(), 2*p.rtt) // one round trip each for the TCP and TLS handshakes
	if p.vanished.Load() || p.busy.Load() {
		return nil, errUnreachable
	}

	client, near := net.Pipe()
	far, server := net.Pipe()
	p.open.Add(1)
	go p.delay(near, far, number, true)
	go func() {
		p.delay(far, near, number, false)
		p.open.Add(-1)
	}()
	go func(severed chan struct{}) {
		<-severed
		client.Close()
		server.Close()
	}(p.severed)

	p.accepted <- server
	return client, nil
}

func (p *peer) delay(to, from net.Conn, number int64, fromPeer bool) {
	type packet struct {
		due  time.Time
		data []byte
	}

	line := make(chan packet, 2048)
	go func() {
		defer close(line)
		buffer := make([]byte, 32<<10)
		for n, err := from.Read(buffer); err == nil; n, err = from.Read(buffer) {
			if number <= p.forgotten.Load() {
				from.Close()
			} else if number <= p.dropped.Load() || fromPeer && number <= p.muted.Load() {
				continue
			} else if number <= p.stalled.Load() {
				line <- packet{time.Now().Add(10 * time.Second), bytes.Clone(buffer[:n])}
			} else if !p.vanished.Load() {
				line <- packet{p.retransmitted(3 * p.rtt).Add(p.rtt / 2), bytes.Clone(buffer[:n])}
			}
		}
	}()

	for next := range line {
		wait.Sleep(context.Background(), time.Until(next.due))
		to.Write(next.data)
	}
	to.Close()
}

func (p *peer) ServeHTTP(w http.ResponseWriter, r *http.Request) {
	if r.Method == http.MethodHead && p.draining.Load() {
		w.Header().Set("Connection", "close")
	}
	if !p.oldRelease && p.ledger.Load().Intercept(w, r, "sender") {
		return
	}
	if r.Method == http.MethodHead {
		http.Error(w, "not a forwarded request", http.StatusBadRequest)
		return
	}

	p.served.Add(1)
	w.Header().Set("Conn", r.Context().Value(connKey{}).(string))
	switch r.URL.Path {
	case "/slow-tunnel":
		wait.Sleep(context.Background(), time.Minute)
		fallthrough
	case "/tunnel":
		c, rw, _ := http.NewResponseController(w).Hijack()
		defer c.Close()
		io.WriteString(c, "HTTP/1.1 101 Switching Protocols\r\nConnection: Upgrade\r\nUpgrade: echo\r\n\r\n")
		io.Copy(c, rw)
	case "/idle":
		http.NewResponseController(w).Flush()
		<-r.Context().Done()
	case "/endless":
		block := make([]byte, 32<<10)
		for n, err := w.Write(block); err == nil; n, err = w.Write(block) {
			p.sent.Add(int64(n))
		}
	case "/echo":
		body, _ := io.ReadAll(r.Body)
		w.Write(body)
	case "/burst":
		w.Write(make([]byte, mib/2))
		http.NewResponseController(w).Flush()
		<-r.Context().Done()
	case "/slow":
		wait.Sleep(context.Background(), time.Minute)
	default:
		io.Copy(io.Discard, r.Body)
	}
}

func (p *peer) request(path string) *http.Request {
	r, _ := http.NewRequestWithContext(p.t.Context(), http.MethodGet, "http://peer"+path, nil)
	if strings.HasSuffix(path, "tunnel") {
		r.Header = http.Header{"Connection": {"Upgrade"}, "Upgrade": {"echo"}}
	}
	return r
}

// post returns a request with a body of unknown length.
func (p *peer) post(path, contentType string, size int) *http.Request {
	r := p.request(path)
	r.Method, r.Body, r.ContentLength = http.MethodPost, io.NopCloser(bytes.NewReader(make([]byte, size))), -1
	r.Header.Set("Content-Type", contentType)
	return r
}

func (p *peer) send(route string, r *http.Request) *http.Response {
	p.t.Helper()
	res, err := p.pool.For(route).RoundTrip(r)
	if err != nil {
		p.t.Fatal(err)
	}
	p.t.Cleanup(func() { res.Body.Close() })
	return res
}

func (p *peer) get(path string) *http.Response {
	p.t.Helper()
	return p.send("app", p.request(path))
}

// inOneRoundTrip sends a request, checks that the response takes exactly one round trip, and returns the
// number of the connection that carried it.
func (p *peer) inOneRoundTrip(route string, r *http.Request) string {
	p.t.Helper()
	began := time.Now()
	res := p.send(route, r)
	if took := time.Since(began); took != p.rtt {
		p.t.Errorf("%s %s took %s, want %s", r.Method, r.URL.Path, took, p.rtt)
	}
	res.Body.Close()
	return res.Header.Get("Conn")
}

// warmUp sends one small request, and waits for longer than the server keeps an unused connection.
func (p *peer) warmUp() {
	p.get("/").Body.Close()
	advance(20 * time.Second)
}

func (p *peer) read(res *http.Response, bytes int64) {
	p.t.Helper()
	if _, err := io.CopyN(io.Discard, res.Body, bytes); err != nil {
		p.t.Error(err)
	}
}
