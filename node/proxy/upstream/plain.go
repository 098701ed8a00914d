package upstream

import (
	"bytes"
	"context"
	"errors"
	"io"
	"net/http"
	"slices"
	"sync"
	"sync/atomic"
	"time"
)

const (
	maxHead  = 256 << 10 // maximum size of response headers
	maxBody  = 4 << 10   // maximum size of a request body that plain sends
	maxIdle  = 512       // maximum number of idle connections per upstream
	idleWait = 90 * time.Second

	// tlsPruneEvery is how often idle TLS connections are checked. A server that shuts down may wait until its
	// close_notify is answered; Python's asyncio waits for 30 seconds.
	tlsPruneEvery = 500 * time.Millisecond
)

// plain is a fast path for the most common requests: HTTP/1.1 with a small body or none. It works like
// http.Transport and uses the same net/http functions to write requests and read responses, but runs on the
// caller's goroutine. http.Transport uses two extra goroutines per connection, which have to be woken for
// each request.
type plain struct {
	dialer    *dialer
	answer    time.Duration // response header timeout
	briefIdle time.Duration // see mayClose
	offer     []string      // protocols for the TLS handshake
	// http2 is set once the upstream has chosen HTTP/2 in a TLS handshake. plain then takes no more requests.
	http2 atomic.Bool

	writers sync.Pool // shared by the connections

	mu     sync.Mutex
	idle   []*conn     // ordered from least to most recently used
	timer  *time.Timer // runs prune; set while there are idle connections
	closed bool        // if true, idle connections are no longer kept
}

// takes reports whether plain can send the request. The body must be small enough for the client to send all
// of it before waiting for a response.
func (p *plain) takes(r *http.Request) bool {
	// http.Transport repeats a request with an idempotency key if a reused connection fails.
	if p.dialer.tls != nil &&
		(p.http2.Load() || r.Header["Idempotency-Key"] != nil || r.Header["X-Idempotency-Key"] != nil) {
		return false
	}
	return r.Body == nil || r.ContentLength > 0 && r.ContentLength <= maxBody && len(r.Header["Expect"]) == 0
}

// RoundTrip implements http.RoundTripper. After a *choseHTTP2 error, the request can still be sent.
func (p *plain) RoundTrip(r *http.Request) (*http.Response, error) {
	var err error
	if r.GetBody != nil { // the body is already in memory
		r.Body, err = r.GetBody()
	} else if r.Body != nil {
		err = p.receive(r)
	}
	if err != nil {
		return nil, err
	}

	for c := p.take(r); c != nil; c = p.take(r) {
		res, err := p.send(c, r)
		if errors.Is(err, errNotIdle) {
			continue
		}
		if err == nil || !repeatable(r) || c.heard || isTimeout(err) || r.Context().Err() != nil {
			return res, err
		}
		break // the upstream closed the idle connection just as it was reused
	}

	c, err := p.dial(r.Context())
	if err != nil {
		return nil, err
	}
	return p.send(c, r)
}

// receive makes sure that a connection is available, and then reads the request body into memory. If the
// upstream closes the connection in the meantime, send detects that.
func (p *plain) receive(r *http.Request) error {
	c := p.take(r)
	for ; c != nil && !c.isIdle(r.Context(), p.answer); c = p.take(r) {
		c.abort()
		if err := r.Context().Err(); err != nil {
			return context.Cause(r.Context())
		}
	}
	if c == nil {
		var err error
		if c, err = p.dial(r.Context()); err != nil {
			return err
		}
		c.since = time.Now()
	}
	if !p.keep(c) {
		c.retire()
	}

	body := bytes.NewBuffer(make([]byte, 0, r.ContentLength+bytes.MinRead))
	_, err := body.ReadFrom(r.Body)
	r.Body = io.NopCloser(body)
	return err
}

func (p *plain) dial(ctx context.Context) (*conn, error) {
	if p.dialer.tls != nil {
		return p.dialTLS(ctx)
	}

	to, err := p.dialer.dial(ctx)
	if err != nil {
		return nil, err
	}
	s, err := newSocket(to)
	if err != nil {
		return nil, err
	}
	return newConn(s, s, &p.writers), nil
}

func (p *plain) dialTLS(ctx context.Context) (*conn, error) {
	ctx, cancel := context.WithTimeout(ctx, p.dialer.wait)
	defer cancel()
	to, err := p.dialer.connect(ctx)
	if err != nil {
		return nil, &DialError{err}
	}
	s, err := newSocket(to)
	if err != nil {
		return nil, err
	}

	s.records = new(records)
	secure, err := p.dialer.handshake(ctx, s, p.offer)
	if err != nil {
		return nil, err
	}

	if secure.ConnectionState().NegotiatedProtocol == "h2" {
		p.http2.Store(true)
		negotiated := new(choseHTTP2)
		negotiated.conn.Store(secure)
		return nil, negotiated
	}
	return newConn(s, secure, &p.writers), nil
}

// send sends the request and reads the response headers. The connection is closed if the request's context is
// canceled.
func (p *plain) send(c *conn, r *http.Request) (*http.Response, error) {
	res, err := c.exchange(r, p.answer)
	if err != nil {
		c.socket.release()
		c.abort()
		if r.Context().Err() != nil {
			return nil, context.Cause(r.Context())
		}
		return nil, err
	}

	c.announced = announcedIdle(res.Header)
	a := &responseBody{ReadCloser: res.Body, p: p, c: c, last: res.Close || r.Close || res.StatusCode < 200}
	if res.Body == http.NoBody {
		a.end(true)
		return res, nil
	}
	a.untilClose = res.ContentLength < 0 && len(res.TransferEncoding) == 0
	res.Body = a
	return res, nil
}

// responseBody wraps a response body. Once it has been read to the end, its connection is released for reuse.
type responseBody struct {
	io.ReadCloser
	p    *plain
	c    *conn
	last bool // whether this is the last response on the connection
	over bool

	untilClose bool // the body has neither a length nor chunks, and ends with the connection
}

// Read implements io.Reader. If the body's length is unknown, an empty read waits for more data.
func (a *responseBody) Read(b []byte) (n int, err error) {
	switch {
	case a.over:
		return 0, io.EOF
	case len(b) == 0 && a.untilClose: // net/http waits only if there are chunks
		_, err = a.c.r.Peek(1)
	default:
		n, err = a.ReadCloser.Read(b)
	}
	if err != nil {
		a.end(errors.Is(err, io.EOF))
	}
	return n, err
}

// HasCome reports whether part of the body is already buffered, so that Read will not block.
func (a *responseBody) HasCome() bool { return a.c.r.Buffered() > 0 }

// Close closes the connection unless the body has been read to the end.
func (a *responseBody) Close() error {
	if !a.over {
		a.end(false)
	}
	return nil
}

func (a *responseBody) end(whole bool) {
	a.over = true
	a.c.since = time.Now()
	switch {
	case !a.c.socket.release() || !whole:
		a.c.abort()
	case a.last || !a.p.keep(a.c):
		a.c.retire()
	}
}

// take returns an idle connection for r, or nil if r needs a new one.
func (p *plain) take(r *http.Request) *conn {
	c := p.takeLatest()
	if c != nil && p.mayClose(c, r) {
		c.retire() // the new connection replaces it, so occasional requests do not pile up connections
		return nil
	}
	return c
}

// takeLatest removes and returns the most recently used idle connection, or nil if there is none.
func (p *plain) takeLatest() *conn {
	p.mu.Lock()
	defer p.mu.Unlock()
	last := len(p.idle) - 1
	if last < 0 {
		return nil
	}
	c := p.idle[last]
	p.idle[last], p.idle = nil, p.idle[:last]
	return c
}

func (p *plain) keep(c *conn) bool {
	p.mu.Lock()
	defer p.mu.Unlock()
	if p.closed || len(p.idle) >= maxIdle {
		return false
	}
	p.idle = append(p.idle, c)
	if p.timer == nil {
		p.schedulePrune()
	}
	return true
}

// schedulePrune starts the timer. The caller must hold p.mu, and there must be an idle connection.
func (p *plain) schedulePrune() {
	wait := idleWait - time.Since(p.idle[0].since)
	if p.dialer.tls != nil {
		wait = tlsPruneEvery
	}
	p.timer = time.AfterFunc(wait, p.prune)
}

// prune closes connections that have been idle for too long, or that are no longer quiet.
func (p *plain) prune() {
	ctx, cancel := context.WithTimeout(context.Background(), tlsPruneEvery)
	defer cancel()
	p.mu.Lock()
	defer p.mu.Unlock()

	p.idle = slices.DeleteFunc(p.idle, func(c *conn) bool {
		if time.Since(c.since) < idleWait && c.isIdle(ctx, p.answer) {
			return false
		}
		c.retire()
		return true
	})

	p.timer = nil
	if len(p.idle) > 0 {
		p.schedulePrune()
	}
}

// close closes the idle connections. Connections in use are closed when they become idle.
func (p *plain) close() {
	p.mu.Lock()
	defer p.mu.Unlock()
	p.closed = true
	for _, c := range p.idle {
		c.retire()
	}
	p.idle = nil
}
