// Package batch coalesces nearly simultaneous writes to a connection into one system call. Without it, Go's
// HTTP/2 server writes each response's header and body separately
// (docs/decisions/0049-parse-http-with-net-http.md).
//
// Invariants. Bytes are sent in the order in which they were written. They never wait for a timer, only for
// runnable goroutines. A connection buffers at most 64 KiB, and has no buffer while it is idle. A write
// blocks while the peer is not reading earlier data.
package batch

import (
	"net"
	"runtime"
	"sync"
	"sync/atomic"
	"time"
)

const size = 64 << 10

// Listener is a net.Listener whose accepted connections are of type *Conn.
type Listener struct {
	net.Listener
	buffers sync.Pool
}

// Accept implements net.Listener.
func (l *Listener) Accept() (net.Conn, error) {
	c, err := l.Listener.Accept()
	if err != nil {
		return nil, err
	}
	return &Conn{Conn: c, buffers: &l.buffers}, nil
}

// Conn is a batching connection for use under crypto/tls. Until Begin is called, writes are passed straight
// through.
//
// After Begin, Write may return before the bytes are sent, in which case a later Write returns any error.
// Close drops unsent data. tls.Conn.Close loses nothing, because it sets a write deadline and then writes.
//
// When the connection closes, a slow client has about six seconds to read the buffered data.
type Conn struct {
	net.Conn
	buffers *sync.Pool
	on      atomic.Bool

	mu     sync.Mutex // held while bytes are sent
	buffer *[size]byte
	n      int   // bytes in the buffer
	due    bool  // a goroutine is scheduled to flush the buffer
	err    error // the error from a failed flush; later writes fail with it

	corked    []byte // collects the writes after Cork; otherwise nil
	corkUntil int
}

// Cork collects the following writes in room, and sends them with one system call once there are n bytes. The
// caller must call Uncork before it waits for anything. Cork must not be used after Begin.
//
// The write that completes n bytes does the sending, rather than Uncork, so that crypto/tls sees its error
// and can interrupt it with Close.
func (c *Conn) Cork(room []byte, n int) {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.corked, c.corkUntil = room[:0], n
}

// Uncork sends anything that Cork has still collected, and stops using its room.
func (c *Conn) Uncork() error {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.uncork()
	return c.err
}

// uncork implements Uncork. The caller must hold mu.
func (c *Conn) uncork() {
	if len(c.corked) > 0 && c.err == nil {
		_, c.err = c.Conn.Write(c.corked)
	}
	c.corked = nil
}

// NetConn returns the underlying connection.
func (c *Conn) NetConn() net.Conn { return c.Conn }

// Begin enables write batching.
func (c *Conn) Begin() { c.on.Store(true) }

// SetWriteDeadline disables batching, because a caller that sets a deadline needs to know whether the bytes
// were sent in time.
func (c *Conn) SetWriteDeadline(t time.Time) error {
	c.on.Store(false)
	return c.Conn.SetWriteDeadline(t)
}

// SetDeadline disables batching, like SetWriteDeadline.
func (c *Conn) SetDeadline(t time.Time) error {
	c.on.Store(false)
	return c.Conn.SetDeadline(t)
}

func (c *Conn) Write(b []byte) (int, error) {
	c.mu.Lock()
	defer c.mu.Unlock()

	if c.corked != nil && len(b) <= cap(c.corked)-len(c.corked) {
		c.corked = append(c.corked, b...)
		if len(c.corked) >= c.corkUntil {
			c.uncork()
		}
		if c.err != nil {
			return 0, c.err
		}
		return len(b), nil
	}
	c.uncork()

	now := !c.on.Load() || len(b) > size
	if now || c.n+len(b) > size {
		c.send()
	}

	switch {
	case c.err != nil:
		return 0, c.err
	case now:
		return c.Conn.Write(b)
	case c.buffer == nil:
		if c.buffer, _ = c.buffers.Get().(*[size]byte); c.buffer == nil {
			c.buffer = new([size]byte)
		}
	}

	c.n += copy(c.buffer[c.n:], b)
	if !c.due {
		c.due = true
		go c.sendSoon() // exits at the latest when the connection closes
	}
	return len(b), nil
}

func (c *Conn) sendSoon() {
	runtime.Gosched() // let other runnable goroutines write first
	c.mu.Lock()
	defer c.mu.Unlock()
	c.due = false
	c.send()
}

// send flushes the buffer. The caller must hold mu.
func (c *Conn) send() {
	if c.buffer == nil {
		return
	}
	_, c.err = c.Conn.Write(c.buffer[:c.n])
	c.buffers.Put(c.buffer)
	c.buffer, c.n = nil, 0
}
