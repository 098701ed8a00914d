package upstream

import (
	"bytes"
	"context"
	"errors"
	"io"
	"net/http"
	"slices"
	"sync"
	"time"
)

const (
	maxHead  = 256 << 10 // of an answer
	maxBody  = 4 << 10   // of a request that plain takes
	maxIdle  = 512       // connections to one upstream
	idleWait = 90 * time.Second
)

// plain sends requests with a small body or none over HTTP/1.1 without TLS: most requests to most
// applications. It does what http.Transport does, with the same functions of net/http for the request and
// the answer, but in the goroutine of the caller. http.Transport has two more for each connection, which
// have to be woken up for each request.
type plain struct {
	dialer *dialer
	answer time.Duration // to the head of an answer

	mu     sync.Mutex
	idle   []*conn     // the last one was used last
	timer  *time.Timer // while there is one
	closed bool        // no connection is kept any more
}

// takes reports whether plain can send the request: its body must be small enough that the client has sent it
// before it waits for anything.
func (p *plain) takes(r *http.Request) bool {
	return r.Body == nil || r.ContentLength > 0 && r.ContentLength <= maxBody && len(r.Header["Expect"]) == 0
}

func (p *plain) RoundTrip(r *http.Request) (*http.Response, error) {
	var err error
	if r.GetBody != nil { // it is in memory
		r.Body, err = r.GetBody()
	} else if r.Body != nil {
		err = p.receive(r)
	}
	if err != nil {
		return nil, err
	}
	for c := p.take(); c != nil; c = p.take() {
		res, err := p.send(c, r)
		if errors.Is(err, errNotIdle) {
			continue
		}
		if err == nil || !repeatable(r) || c.heard || isTimeout(err) || r.Context().Err() != nil {
			return res, err
		}
		break // the upstream closed the connection at the same moment
	}
	c, err := p.dial(r.Context())
	if err != nil {
		return nil, err
	}
	return p.send(c, r)
}

// receive waits for the body of the request, once there is a connection for it. The upstream may close that
// one meanwhile: send will notice.
func (p *plain) receive(r *http.Request) error {
	c := p.take()
	for ; c != nil && !c.isIdle(); c = p.take() {
		c.Close()
	}
	if c == nil {
		var err error
		if c, err = p.dial(r.Context()); err != nil {
			return err
		}
	}
	if !p.keep(c) {
		c.Close()
	}
	body := bytes.NewBuffer(make([]byte, 0, r.ContentLength+bytes.MinRead))
	_, err := body.ReadFrom(r.Body)
	r.Body = io.NopCloser(body)
	return err
}

func (p *plain) dial(ctx context.Context) (*conn, error) {
	to, err := p.dialer.dial(ctx)
	if err != nil {
		return nil, err
	}
	return newConn(to)
}

// send sends the request and reads the head of the answer. The connection is closed when the request's
// context ends.
func (p *plain) send(c *conn, r *http.Request) (*http.Response, error) {
	res, err := c.exchange(r, p.answer)
	if err != nil {
		c.release()
		c.Close()
		if r.Context().Err() != nil {
			return nil, context.Cause(r.Context())
		}
		return nil, err
	}
	a := &answer{ReadCloser: res.Body, p: p, c: c, last: res.Close || r.Close || res.StatusCode < 200}
	if res.Body == http.NoBody {
		a.end(true)
		return res, nil
	}
	res.Body = a
	return res, nil
}

// answer is the body of an answer. When it has been read, its connection is free for the next request.
type answer struct {
	io.ReadCloser
	p    *plain
	c    *conn
	last bool // on this connection
	over bool
}

func (a *answer) Read(b []byte) (int, error) {
	if a.over {
		return 0, io.EOF
	}
	n, err := a.ReadCloser.Read(b)
	if err != nil {
		a.end(errors.Is(err, io.EOF))
	}
	return n, err
}

// HasCome reports whether a part of the body is here already, so that Read does not wait for it.
func (a *answer) HasCome() bool { return a.c.r.Buffered() > 0 }

// Close closes the connection if the answer has not been read to its end.
func (a *answer) Close() error {
	if !a.over {
		a.end(false)
	}
	return nil
}

func (a *answer) end(whole bool) {
	a.over = true
	if !a.c.release() || !whole || a.last || !a.p.keep(a.c) {
		a.c.Close()
	}
}

// take returns the connection that was used last; nil if none is idle.
func (p *plain) take() *conn {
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
	c.since = time.Now()
	p.mu.Lock()
	defer p.mu.Unlock()
	if p.closed || len(p.idle) >= maxIdle {
		return false
	}
	p.idle = append(p.idle, c)
	if p.timer == nil {
		p.timer = time.AfterFunc(idleWait, p.prune)
	}
	return true
}

// prune closes connections that have been idle for too long.
func (p *plain) prune() {
	p.mu.Lock()
	defer p.mu.Unlock()
	old := 0
	for old < len(p.idle) && time.Since(p.idle[old].since) >= idleWait {
		p.idle[old].Close()
		old++
	}
	p.idle, p.timer = slices.Delete(p.idle, 0, old), nil
	if len(p.idle) > 0 {
		p.timer = time.AfterFunc(idleWait-time.Since(p.idle[0].since), p.prune)
	}
}

// close closes connections that are idle, and those in use when they become idle.
func (p *plain) close() {
	p.mu.Lock()
	defer p.mu.Unlock()
	p.closed = true
	for _, c := range p.idle {
		c.Close()
	}
	p.idle = nil
}
