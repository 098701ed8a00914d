// Package inflow reports how much of an HTTP/2 request's body has arrived, which Go's server does not expose
// (docs/decisions/0101-load-shedding-and-loop-detection.md).
//
// It only follows frame boundaries, and changes no byte in either direction. The server still parses and
// validates everything.
//
// net/http has no API for a request's stream ID, so StreamOf reads it by reflection. If a Go release breaks
// that, this package's tests fail, and the proxy charges each upload in advance.
package inflow

import (
	"context"
	"errors"
	"net"
	"net/http"
	"reflect"
	"sync"
	"sync/atomic"

	"golang.org/x/net/http2"

	"github.com/iapmesh/iapmesh/node/proxy/internal/h2frame"
)

const (
	// Window is how many body bytes a client may send before the handler reads them.
	Window = 1 << 20

	// maxStreams limits how many streams are tracked per connection. It is far more than a server accepts, so
	// only a client that ignores refused streams reaches it.
	maxStreams = 1 << 14
)

var errTooManyStreams = errors.New("the client has opened too many HTTP/2 streams")

// Conn wraps the server side of a connection, after any decryption. It ignores protocols other than HTTP/2.
type Conn struct {
	net.Conn
	isHTTP2 atomic.Bool

	preface int // bytes of the client preface read so far; -1 if not HTTP/2
	in, out h2frame.Scanner

	mu     sync.Mutex
	bodies map[uint32]body // open requests that have a body, keyed by stream ID
}

type body struct {
	received int64
	notify   func(received int64) // nil unless a handler is watching
}

// NewConn wraps a connection from which nothing has been read yet.
func NewConn(c net.Conn) *Conn { return &Conn{Conn: c, bodies: map[uint32]body{}} }

type connKey struct{}

// Context returns a context for the connection's requests. StreamOf works only on requests that use it.
func (c *Conn) Context(parent context.Context) context.Context {
	return context.WithValue(parent, connKey{}, c)
}

// CloseWrite shuts down the writing side of the connection.
func (c *Conn) CloseWrite() error {
	if half, ok := c.Conn.(interface{ CloseWrite() error }); ok {
		return half.CloseWrite()
	}
	return errors.ErrUnsupported
}

func (c *Conn) Read(b []byte) (int, error) {
	n, err := c.Conn.Read(b)
	for rest := c.skipPreface(b[:n]); len(rest) > 0; {
		length, f := c.in.Next(rest)
		if f == nil {
			break
		}
		rest = rest[length:]

		grown, open := c.noteReceived(f)
		if open > maxStreams {
			return 0, errTooManyStreams
		}
		if grown.notify != nil {
			grown.notify(grown.received)
		}
	}
	return n, err
}

// skipPreface consumes the client preface and returns the rest of b. It returns nil if the connection is not
// HTTP/2.
func (c *Conn) skipPreface(b []byte) []byte {
	switch c.preface {
	case -1:
		return nil
	case len(http2.ClientPreface):
		return b
	}

	want := http2.ClientPreface[c.preface:]
	n := min(len(b), len(want))
	if string(b[:n]) != want[:n] {
		c.preface = -1
		return nil
	}

	c.preface += n
	if n == len(want) {
		c.isHTTP2.Store(true)
	}
	return b[n:]
}

// noteReceived accounts for a received frame. It returns the body that the frame added to, if any, and the
// number of open bodies.
func (c *Conn) noteReceived(f *h2frame.Frame) (grown body, open int) {
	c.mu.Lock()
	defer c.mu.Unlock()

	id := f.Stream()
	b, known := c.bodies[id]
	switch {
	case f.Kind() == http2.FrameHeaders && !f.EndsStream():
		c.bodies[id] = b
	case f.Kind() == http2.FrameData && known:
		b.received += int64(f.DataLength())
		c.bodies[id], grown = b, b
	case f.Kind() == http2.FrameRSTStream && b.notify == nil:
		delete(c.bodies, id)
	}
	return grown, len(c.bodies)
}

func (c *Conn) Write(b []byte) (int, error) {
	if !c.isHTTP2.Load() {
		return c.Conn.Write(b)
	}

	for rest := b; len(rest) > 0; {
		length, f := c.out.Next(rest)
		rest = rest[length:]

		if f != nil && (f.Kind() == http2.FrameRSTStream || f.EndsStream()) {
			c.forgetUnwatched(f.Stream())
		}
	}
	return c.Conn.Write(b)
}

// forgetUnwatched deletes a stream that the server has ended, unless a handler is watching it and will call
// Unwatch.
func (c *Conn) forgetUnwatched(id uint32) {
	c.mu.Lock()
	defer c.mu.Unlock()

	if c.bodies[id].notify == nil {
		delete(c.bodies, id)
	}
}

// Stream is an HTTP/2 request on a Conn.
type Stream struct {
	conn *Conn
	id   uint32
}

// StreamOf returns the stream of a request that still has its original Body. It returns false if the request
// did not arrive by HTTP/2 on a Conn.
func StreamOf(r *http.Request) (Stream, bool) {
	conn, ok := r.Context().Value(connKey{}).(*Conn)
	if !ok || r.ProtoMajor != 2 {
		return Stream{}, false
	}

	// Go has no API for the stream ID. Both fields are set before the handler starts, and never change.
	v := reflect.ValueOf(r.Body)
	for _, field := range [...]string{"stream", "id"} {
		v = reflect.Indirect(v)
		if v.Kind() != reflect.Struct {
			return Stream{}, false
		}
		v = v.FieldByName(field)
	}
	if v.Kind() != reflect.Uint32 {
		return Stream{}, false
	}
	return Stream{conn, uint32(v.Uint())}, true
}

// Watch calls notify with the number of body bytes received so far: once immediately, and again each time
// before the server buffers more. The first call may overlap with later ones. The caller must call Unwatch.
func (s Stream) Watch(notify func(received int64)) {
	s.conn.mu.Lock()
	received := s.conn.bodies[s.id].received
	s.conn.bodies[s.id] = body{received, notify}
	s.conn.mu.Unlock()

	notify(received)
}

// Unwatch stops tracking the stream. One notification may still be in flight.
func (s Stream) Unwatch() {
	s.conn.mu.Lock()
	defer s.conn.mu.Unlock()

	delete(s.conn.bodies, s.id)
}
