package peerpool

import (
	"io"
	"net/http"
	"net/http/httptrace"
	"strings"
	"sync"
	"sync/atomic"
	"time"
)

const (
	// bulkBytes is how much a response receives between two updates of its lane's state.
	bulkBytes = 128 << 10

	// A window grows to windowFactor times what the client has read in the time of one dial. That keeps it
	// ahead of TCP's slow start, and leaves the window of a slow client small.
	windowFactor = 3
	windowStep   = 1 << 20
)

// transfer is one request on a lane, and the body of its response.
type transfer struct {
	pool   *Pool
	lane   *lane
	grpc   bool
	trace  httptrace.ClientTrace
	body   io.ReadCloser
	closed atomic.Bool
	// A window cannot shrink, so a stream would hold a larger one for hours after a single burst.
	mayGrow bool

	mu          sync.Mutex // comes before Pool.mu
	conn        *windowConn
	stream      uint32
	received    int64
	periodStart time.Time
	periodBytes int
	reserved    []func() // releases one windowStep each
	download    bool     // it counts in Pool.downloads
	ended       bool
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
		p.wantLanes.raise(freeLanes, now) // one for small requests, and one for the next route
		if p.lastGRPC != l {
			p.lastGRPC = l
			l.release() // it is no longer optional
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
	if host := t.pool.cfg.Host; host != nil && !host.IsStream(r.Context()) {
		t.mayGrow = true
		t.trace.GotConn, t.trace.WroteHeaders = t.gotConn, t.wroteHeaders
		r = r.WithContext(httptrace.WithClientTrace(r.Context(), &t.trace))
	}

	res, err := t.lane.transport.RoundTrip(r)
	if err != nil {
		t.end()
		return nil, err
	}

	t.mayGrow = t.mayGrow && !strings.HasPrefix(res.Header.Get("Content-Type"), "text/event-stream")
	t.body, res.Body = res.Body, t
	return res, nil
}

func (t *transfer) gotConn(info httptrace.GotConnInfo) {
	t.mu.Lock()
	defer t.mu.Unlock()
	t.conn, _ = info.Conn.(*windowConn)
	t.stream = 0
}

// wroteHeaders finds out the request's stream ID. net/http calls it while it still holds the connection's
// write lock, so the last HEADERS frame is the request's own.
func (t *transfer) wroteHeaders() {
	t.mu.Lock()
	defer t.mu.Unlock()
	if t.conn != nil {
		t.stream = t.conn.lastHeaders.Load()
	}
}

func (t *transfer) Read(b []byte) (int, error) {
	n, err := t.body.Read(b)
	if err != nil {
		t.end()
	} else {
		t.count(n)
	}
	return n, err
}

func (t *transfer) Close() error {
	if t.closed.Swap(true) { // net/http would credit the unread bytes to the connection again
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

// markLane steers other requests away from the lane, and asks for more lanes; t.mu is held.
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

// growWindow adapts the window to the client's speed, as far as the memory budget allows; t.mu is held.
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

// end gives back the lane and the memory. Further calls do nothing.
func (t *transfer) end() {
	t.mu.Lock()
	defer t.mu.Unlock()
	if t.ended {
		return
	}
	t.ended = true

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
