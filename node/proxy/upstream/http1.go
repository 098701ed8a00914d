package upstream

import (
	"bytes"
	"errors"
	"io"
	"net/http"
	"strings"
	"sync"
	"sync/atomic"

	"golang.org/x/net/http2"
)

// A server that offers HTTP/2 may refuse a request with HTTP_1_1_REQUIRED (RFC 9113, section 7). IIS does so
// for Windows authentication, and Apache before it renegotiates TLS. Like browsers and curl, the proxy then
// repeats the request over HTTP/1.1, and keeps using HTTP/1.1 for that server.

const (
	// maxCopy is how much of a request body is kept for that repetition. It exceeds what a server with the
	// default flow-control window lets the transport read.
	maxCopy = 128 << 10
	// maxCopies limits the bytes that a Pool keeps for all requests that wait for their response.
	maxCopies = 8 << 20
)

// send sends a request to an application with one of connPool's methods, and falls back to HTTP/1.1 if the
// application requires it.
func (u *Upstream) send(
	r *http.Request, roundTrip func(*connPool, *http.Request) (*http.Response, error),
) (*http.Response, error) {
	for {
		p := u.conns()
		res, err := roundTrip(p, r)
		if err != nil && u.dialer.watchdog.isDead() && !isDialError(err) {
			return nil, errDead // says more than "use of closed network connection"
		}
		if err == nil || p.http1Only || !u.http1Only.Load() || isGRPC(r) {
			return res, err
		}

		u.retireConns(p)
		if r.Context().Err() != nil || !repeatable(r) && (!requiresHTTP1(err) || !rewind(r)) {
			return nil, err
		}
	}
}

// noteHTTP2Error implements http.HTTP2Config.CountError. Only this hook reveals the error code of a GOAWAY
// frame, with which a server may refuse a whole connection.
func (u *Upstream) noteHTTP2Error(kind string) {
	if u.dialer.tls != nil && strings.HasSuffix(kind, http2.ErrCodeHTTP11Required.String()) {
		u.http1Only.Store(true)
	}
}

// requiresHTTP1 reports whether the server has refused this very request, which it has thus not processed.
func requiresHTTP1(err error) bool {
	reset, ok := errors.AsType[http2.StreamError](err)
	return ok && reset.Code == http2.ErrCodeHTTP11Required
}

// isGRPC reports whether r is a gRPC call, which needs HTTP/2. A gRPC-Web call does not.
func isGRPC(r *http.Request) bool {
	subtype, ok := strings.CutPrefix(r.Header.Get("Content-Type"), "application/grpc")
	return ok && !strings.HasPrefix(subtype, "-web")
}

// rewind prepares the body of a request to be sent again, and reports whether that is possible.
func rewind(r *http.Request) bool {
	if b, ok := r.Body.(*body); ok && r.GetBody == nil {
		return b.copy.rewind()
	}
	if r.GetBody == nil {
		return r.Body == nil
	}

	again, err := r.GetBody()
	if err == nil {
		r.Body = again
	}
	return err == nil
}

// copyBuffers lends the buffers for the copies of request bodies.
type copyBuffers struct {
	free sync.Pool
	used atomic.Int64 // bytes
}

// bodyCopy keeps the start of a request body until the response arrives. The zero value keeps nothing.
type bodyCopy struct {
	buffers *copyBuffers // nil until start, which spares other bodies the lock

	mu     sync.Mutex    // the transport may still read the body after the response has arrived
	kept   *bytes.Buffer // all that was read so far; nil if that is not available
	unread []byte        // what must be read again after rewind
}

// start begins to keep what is read. It must be called before the first read, and has an effect only once.
func (c *bodyCopy) start(buffers *copyBuffers) {
	if c.buffers != nil {
		return
	}

	c.buffers = buffers
	c.kept, _ = buffers.free.Get().(*bytes.Buffer)
	if c.kept == nil {
		c.kept = new(bytes.Buffer)
	}
}

// read fills p with the bytes that rewind has put back, or else from the body.
func (c *bodyCopy) read(p []byte, body io.Reader) (n int, err error) {
	if c.buffers == nil {
		return body.Read(p)
	}
	if n = c.reread(p); n > 0 {
		return n, nil
	}

	n, err = body.Read(p)
	c.keep(p[:n])
	return n, err
}

func (c *bodyCopy) reread(p []byte) int {
	c.mu.Lock()
	defer c.mu.Unlock()

	n := copy(p, c.unread)
	c.unread = c.unread[n:]
	if len(c.unread) == 0 {
		c.unread = nil // free the memory
	}
	return n
}

func (c *bodyCopy) keep(part []byte) {
	c.mu.Lock()
	defer c.mu.Unlock()

	switch {
	case c.kept == nil:
	case c.kept.Len()+len(part) > maxCopy || c.buffers.used.Load() >= maxCopies:
		c.release()
	default:
		c.buffers.used.Add(int64(len(part)))
		c.kept.Write(part)
	}
}

// rewind makes the following reads start from the beginning, and reports whether all bytes were kept.
func (c *bodyCopy) rewind() bool {
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.kept == nil {
		return false
	}

	c.unread = bytes.Clone(c.kept.Bytes())
	c.release()
	return true
}

// stop discards the copy.
func (c *bodyCopy) stop() {
	if c.buffers == nil {
		return
	}

	c.mu.Lock()
	defer c.mu.Unlock()
	if c.kept != nil {
		c.release()
	}
}

// release returns the buffer. The caller must hold c.mu.
func (c *bodyCopy) release() {
	c.buffers.used.Add(-int64(c.kept.Len()))
	c.kept.Reset()
	c.buffers.free.Put(c.kept)
	c.kept = nil
}
