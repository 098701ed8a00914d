package peerpool

import (
	"context"
	"errors"
	"io"
	"maps"
	"net/http"
	"net/http/httptrace"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"time"
)

const (
	// bulkBytes is how many response bytes are read between updates of the lane's state.
	bulkBytes = 128 << 10

	// A window grows to windowFactor times the bytes that the client reads in one dial time. This keeps the
	// window ahead of TCP slow start, and keeps a slow client's window small.
	windowFactor = 3
	windowStep   = 1 << 20

	// Unread response bytes are charged to the memory budget in multiples of chargeStep, rounded down, so a
	// small response is never shed.
	chargeStep = 64 << 10
)

// ErrShed is returned by the body of a response that was dropped to stay within the memory budget.
var ErrShed = errors.New("the proxy has no room for more response data that waits for this route's clients")

// transfer is one request on a lane. It also serves as the response body.
type transfer struct {
	pool   *Pool
	lane   *lane
	grpc   bool
	ctx    context.Context
	ticket ticket
	trace  httptrace.ClientTrace
	body   io.ReadCloser
	closed atomic.Bool
	// mayGrow is false for long-lived streams. A window cannot shrink, so they would keep a large window for
	// hours after a single burst.
	mayGrow bool

	mu          sync.Mutex // acquired before Pool.mu
	conn        *windowConn
	stream      uint32
	arrived     int64 // bytes received from the peer
	received    int64 // bytes read from the body
	charged     int64
	resize      func(int64) bool // from Host.ResponseBuffer; nil until something is charged
	shed        bool
	periodStart time.Time
	periodBytes int
	reserved    []func() // each function releases one windowStep
	download    bool     // counted in Pool.downloads
	ended       bool
}

// sendOnLane sends a request over HTTP/2, and retries it once if the connection turns out to be dead.
func (p *Pool) sendOnLane(route string, r *http.Request) (*http.Response, error) {
	grpc := IsGRPCStream(r)

	var recorded *replayBody
	if r.Body != nil && r.GetBody == nil && len(r.Trailer) == 0 {
		r = r.WithContext(r.Context())
		recorded = recordBody(r, nil)
		defer recorded.forget()
	}

	t := p.begin(route, grpc)
	res, err := t.send(r)
	if err == nil || !t.lostConn() || !t.withdraw(route, r) {
		return res, err
	}

	body, ok := recorded.rewind()
	if r.Body != nil && r.GetBody != nil {
		var bodyErr error
		body, bodyErr = r.GetBody()
		ok = bodyErr == nil
	}
	if !ok || r.Body != nil && body == nil {
		return nil, err
	}
	r = r.WithContext(r.Context())
	r.Body = body

	res, err = p.begin(route, grpc).send(r)
	return res, recorded.retryError(err)
}

// lostConn reports whether the request failed because its connection was lost.
func (t *transfer) lostConn() bool {
	t.mu.Lock()
	defer t.mu.Unlock()

	// After a lost ping, net/http fails the requests before it closes the connection.
	silent := t.pool.age()-t.lane.heard.Load() > int64(lostAfter)
	return t.conn != nil && t.ctx.Err() == nil && (silent || t.conn.broken.Load())
}

// withdraw withdraws the failed request's ticket, and reports whether the request can safely be retried.
func (t *transfer) withdraw(route string, r *http.Request) bool {
	p := t.pool
	// After this long, the connection must have answered pings since the request was sent, so do not retry.
	if time.Since(t.ticket.issued) > 2*lostAfter {
		return false
	}
	p.distrustBefore(p.age())

	// Share dials only within a route, because the route determines which other proxies a dial races against.
	ctx, group := context.WithoutCancel(t.ctx), route
	if !canFailOver(r) {
		ctx, group = context.WithValue(ctx, aheadKey{}, true), ""
	}

	var withdrawn, asked bool
	ask := func() (_ any, err error) {
		ctx, cancel := context.WithTimeout(ctx, pingWait+2*p.cfg.DialTime())
		defer cancel()
		ping := p.begin(route, false)
		defer ping.end()

		asked = true
		withdrawn, err = p.withdraw(ctx, ping.lane.transport, t.ticket)
		return nil, err
	}

	// All requests on a connection fail together, and net/http would dial once for each. Let one request
	// reconnect a lane for the others to share.
	if _, err, _ := p.reconnects.Do(group, ask); err == nil && !asked {
		_, _ = ask() // the request's own error is more informative
	}
	return withdrawn
}

// begin assigns a lane to a request.
func (p *Pool) begin(route string, grpc bool) *transfer {
	p.mu.Lock()
	defer p.mu.Unlock()
	now := time.Now()

	p.noteTraffic(now)
	l := p.chooseLane(route, grpc, now)
	t := &transfer{pool: p, lane: l, grpc: grpc}
	l.requests++
	l.newest, l.usedAt = t, now

	if grpc {
		l.grpcStreams++
		l.grpcRoute = route
		// Keep one lane free for small requests, and one for the gRPC streams of another route.
		p.wantLanes.raise(freeLanes, now)
		if p.lastGRPC != l {
			p.lastGRPC = l
			l.release() // the lane is no longer optional
			p.scheduleSweep()
		}
	}

	if l.conns.Load() > 0 {
		p.fill(now)
	} else if l.requests == 1 && p.opensExtras(now) {
		// The response often leads to more requests, so their lanes should be ready by then.
		time.AfterFunc(p.cfg.DialTime()/8, p.prepare)
	}
	return t
}

func (t *transfer) send(r *http.Request) (*http.Response, error) {
	t.ctx, t.ticket, t.mayGrow = r.Context(), t.pool.newTicket(), !t.pool.cfg.Host.IsStream(r.Context())
	t.trace.GotConn, t.trace.WroteHeaders = t.gotConn, t.wroteHeaders

	r = r.WithContext(httptrace.WithClientTrace(r.Context(), &t.trace))
	r.Header = maps.Clone(r.Header)
	r.Header[HeaderRelay] = append(slices.Clip(r.Header[HeaderRelay]), t.ticket.String())
	if t.grpc {
		ctx, cancel := context.WithCancel(r.Context())
		r = r.WithContext(ctx)
		r.Body = streamBody{r.Body, t, cancel}
	}

	res, err := t.lane.transport.RoundTrip(r)
	if err != nil {
		t.end()
		return nil, err
	}

	t.mayGrow = t.mayGrow && !strings.HasPrefix(res.Header.Get("Content-Type"), "text/event-stream")

	t.mu.Lock()
	defer t.mu.Unlock()
	t.body, res.Body = res.Body, t
	if t.shed {
		t.drop()
	}
	return res, nil
}

// streamBody is the request body of a gRPC stream. When a connection is lost, net/http closes the body and
// waits for the pending Read, while the client may be waiting for the response. Canceling ends that wait.
type streamBody struct {
	io.ReadCloser
	transfer *transfer
	cancel   context.CancelFunc
}

func (b streamBody) Close() error {
	if b.transfer.lostConn() {
		b.cancel()
	}
	return b.ReadCloser.Close()
}

func (t *transfer) gotConn(info httptrace.GotConnInfo) {
	t.mu.Lock()
	defer t.mu.Unlock()

	if t.conn != nil { // net/http is retrying after a GOAWAY
		t.conn.detach(t.stream)
	}
	t.conn, _ = info.Conn.(*windowConn)
	t.stream = 0
}

// wroteHeaders determines the request's stream ID. net/http calls it while still holding the connection's
// write lock, so the last HEADERS frame belongs to this request.
func (t *transfer) wroteHeaders() {
	t.mu.Lock()
	defer t.mu.Unlock()
	if t.conn != nil && !t.ended {
		t.stream, t.arrived = t.conn.attach(t)
		t.chargeUnread()
	}
}

func (t *transfer) noteArrived(bytes int64) {
	t.mu.Lock()
	defer t.mu.Unlock()

	t.arrived += bytes
	t.chargeUnread()
}

// chargeUnread charges the bytes that net/http has buffered to the memory budget, except for those covered by
// the window's reservation. A granted window cannot be revoked, so the response is shed if there is no room.
// The caller must hold t.mu.
func (t *transfer) chargeUnread() {
	unread := t.arrived - t.received - int64(len(t.reserved))*windowStep
	charge := max(unread-1, 0) / chargeStep * chargeStep

	// Lower the charge only after a large drop. A slow download then keeps its charge while its window refills,
	// so that newer downloads are shed first.
	if t.ended || t.shed || charge <= t.charged && charge >= t.charged/4 {
		return
	}

	if t.resize == nil {
		t.resize = t.pool.cfg.Host.ResponseBuffer(t.ctx)
	}
	if t.resize(charge) {
		t.charged = charge
		return
	}

	// Release the charge immediately, or the next frames would shed other responses for the same shortage.
	t.shed = true
	t.resize(0)
	if t.body != nil {
		t.drop()
	}
}

// drop frees the unread bytes without blocking the connection's reader.
func (t *transfer) drop() { go func() { _ = t.Close() }() }

func (t *transfer) Read(b []byte) (int, error) {
	n, err := t.body.Read(b)
	if err == nil {
		t.count(n)
		return n, nil
	}

	t.end()
	if t.shed && !errors.Is(err, io.EOF) { // t.shed does not change once t.end has run
		err = ErrShed
	}
	return n, err
}

func (t *transfer) Close() error {
	if t.closed.Swap(true) { // a second Close would credit the unread bytes to the connection twice
		return nil
	}

	defer t.end()
	return t.body.Close()
}

func (t *transfer) count(n int) {
	t.mu.Lock()
	defer t.mu.Unlock()

	before := t.received
	t.received += int64(n)
	t.chargeUnread()

	steps := int(t.received/bulkBytes - before/bulkBytes)
	if steps == 0 || t.ended {
		return
	}

	now := time.Now()
	t.markLane(now)
	if t.mayGrow && t.stream != 0 {
		t.growWindow(steps*bulkBytes, now)
	}
}

// markLane steers other requests away from the lane and raises the demand for lanes. The caller must hold
// t.mu.
func (t *transfer) markLane(now time.Time) {
	p := t.pool
	p.mu.Lock()
	defer p.mu.Unlock()

	t.lane.bulk, t.lane.bulkAt = t, now
	if !t.mayGrow || t.received < firstWindow {
		return
	}

	if !t.download {
		t.download = true
		p.downloads++
	}
	p.wantLanes.raise(min(p.downloads+freeLanes, maxLanes), now)
	p.fill(now)
}

// growWindow adapts the window to the client's speed, as far as the memory budget allows. The caller must
// hold t.mu.
func (t *transfer) growWindow(read int, now time.Time) {
	if now.Sub(t.periodStart) > t.pool.cfg.DialTime() {
		t.periodStart, t.periodBytes = now, 0
	}
	t.periodBytes = min(t.periodBytes+read, maxWindow)

	for firstWindow+len(t.reserved)*windowStep < min(windowFactor*t.periodBytes, maxWindow) {
		release := t.pool.cfg.Host.Reserve(windowStep)
		if release == nil {
			return
		}
		t.reserved = append(t.reserved, release)
		t.conn.grow(t.stream, windowStep)
	}
}

// end releases the lane and the reserved memory. Subsequent calls do nothing.
func (t *transfer) end() {
	t.mu.Lock()
	defer t.mu.Unlock()
	if t.ended {
		return
	}
	t.ended = true

	if t.conn != nil {
		t.conn.detach(t.stream)
	}
	if t.resize != nil {
		t.resize(0)
	}
	for _, release := range t.reserved {
		release()
	}

	p, l := t.pool, t.lane
	p.mu.Lock()
	defer p.mu.Unlock()
	l.requests--
	if t.grpc {
		l.grpcStreams--
	}
	if t.download {
		p.downloads--
	}
	if l.newest == t {
		l.newest = nil
	}
	if l.bulk == t {
		l.bulk = nil
	}
}
