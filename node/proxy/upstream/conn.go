package upstream

import (
	"bufio"
	"cmp"
	"context"
	"crypto/tls"
	"errors"
	"io"
	"math"
	"net"
	"net/http"
	"net/http/httptrace"
	"net/textproto"
	"os"
	"sync"
	"time"

	"github.com/iapmesh/iapmesh/internal/system"
)

// maxPolls limits the reads with which quiet drains the messages of TLS itself.
const maxPolls = 16

// conn is an HTTP/1.1 connection managed by plain.
type conn struct {
	socket *socket
	stream net.Conn // the socket, or a *tls.Conn on top of it
	r      *bufio.Reader
	since  time.Time // when the connection became idle; zero if it is new
	// writers lends a *bufio.Writer for each request, so that an idle connection or stream holds none.
	writers *sync.Pool
	// announced is how long the connection may stay idle according to the last response, or zero.
	announced time.Duration

	onReadable func(fd uintptr) bool // sendOnce, bound once because a method value allocates

	// State of the current request.
	unsent  *http.Request // nil once sendOnce has taken it
	sendErr error
	left    int64 // remaining read limit, in bytes
	heard   bool  // whether any response bytes have been read
}

var (
	errTooLong = errors.New("the header of the answer is too long")
	errClosed  = errors.New("it closed the connection without an answer")
	errNotIdle = errors.New("it has closed an idle connection, or has sent something on it")
)

func newConn(s *socket, stream net.Conn, writers *sync.Pool) *conn {
	c := &conn{socket: s, stream: stream, writers: writers}
	c.r = bufio.NewReader(c)
	c.onReadable = c.sendOnce
	return c
}

// abort closes the connection at once.
func (c *conn) abort() { c.socket.Close() }

// retire closes a connection on which no request is in progress. With TLS, it sends close_notify first.
func (c *conn) retire() { c.stream.Close() }

func (c *conn) Read(b []byte) (int, error) {
	if c.left <= 0 {
		return 0, errTooLong
	}
	n, err := c.stream.Read(b[:min(int64(len(b)), c.left)])
	c.left -= int64(n)
	c.heard = c.heard || n > 0
	return n, err
}

// quiet reports whether the upstream has neither closed the connection nor sent unsolicited data. Such data
// would become the response to the next request, which may be another user's.
func (c *conn) quiet(fd uintptr) bool {
	s := c.socket
	if s.records == nil {
		return system.NothingToRead(fd) && c.r.Buffered() == 0
	}

	// Let crypto/tls process what it has buffered and what has arrived. It consumes session tickets and key
	// updates, and returns anything else.
	s.polling, s.polls, s.fd, s.wrote = true, maxPolls, fd, false
	_, err := c.r.Peek(1)
	s.polling = false

	// A renegotiation cannot finish without waiting, and has then broken the connection.
	if secure, ok := c.stream.(*tls.Conn); ok && s.wrote && !secure.ConnectionState().HandshakeComplete {
		return false
	}
	return errors.Is(err, os.ErrDeadlineExceeded) && !s.records.incomplete()
}

// begin starts a request. The caller must release the socket.
func (c *conn) begin(ctx context.Context, wait time.Duration) error {
	c.left, c.heard = maxHead, false
	return c.socket.begin(ctx, wait)
}

// isIdle is like quiet, for a connection that carries no request yet.
func (c *conn) isIdle(ctx context.Context, wait time.Duration) (idle bool) {
	err := c.begin(ctx, wait) // TLS may have to answer a key update
	if err == nil {
		err = c.socket.raw.Control(func(fd uintptr) { idle = c.quiet(fd) })
	}
	return c.socket.release() && err == nil && idle
}

// exchange sends a request and reads the response headers.
func (c *conn) exchange(r *http.Request, wait time.Duration) (*http.Response, error) {
	if err := c.begin(r.Context(), wait); err != nil {
		return nil, err
	}
	if err := c.sendAndWait(r); err != nil {
		return nil, err
	}

	for {
		res, err := http.ReadResponse(c.r, r)
		if err != nil {
			if !c.heard && errors.Is(err, io.ErrUnexpectedEOF) {
				err = errClosed
			}
			return nil, err
		}

		if res.StatusCode/100 != 1 || res.StatusCode == http.StatusSwitchingProtocols {
			c.left = math.MaxInt64
			return res, c.socket.headArrived()
		}

		if t := httptrace.ContextClientTrace(r.Context()); t != nil && t.Got1xxResponse != nil {
			if err := t.Got1xxResponse(res.StatusCode, textproto.MIMEHeader(res.Header)); err != nil {
				return nil, err
			}
			c.left = maxHead
		}
	}
}

// sendAndWait sends a request, unless a reused connection turns out not to be idle, and waits until the
// socket is readable. The idle check has just found the socket empty, so this avoids the read that Go
// normally attempts before waiting.
func (c *conn) sendAndWait(r *http.Request) error {
	c.unsent, c.sendErr = r, nil
	err := c.socket.raw.Read(c.onReadable)
	switch {
	case !c.socket.watch(err):
		return cmp.Or(c.sendErr, err)
	case c.unsent != nil:
		return c.sendAndWait(r)
	}
	return nil
}

// sendOnce is the callback for RawConn.Read. The first call sends the request, and the second ends the wait.
func (c *conn) sendOnce(fd uintptr) (done bool) {
	r := c.unsent
	if r == nil {
		return true
	}
	c.unsent = nil

	// Do not poll a new TLS connection, which the server may renegotiate right away.
	quiet := (!c.since.IsZero() || c.socket.records == nil) && c.quiet(fd)
	if !quiet && !c.since.IsZero() {
		c.sendErr = errNotIdle
	} else {
		c.sendErr = c.write(r)
	}

	// A server that rejects the client certificate says so after the handshake, and closes the connection.
	if c.sendErr != nil && c.since.IsZero() && c.socket.records != nil && !c.quiet(fd) {
		c.sendErr = nil // the read reports the alert
		return true
	}
	return !quiet || c.sendErr != nil
}

func (c *conn) write(r *http.Request) error {
	w, ok := c.writers.Get().(*bufio.Writer)
	if !ok {
		w = bufio.NewWriter(nil)
	}
	w.Reset(c.stream)
	defer c.writers.Put(w)
	defer w.Reset(nil)

	if head := appendHead(w.AvailableBuffer(), r); head != nil {
		_, err := c.stream.Write(head)
		return err
	}
	if err := r.Write(w); err != nil {
		return err
	}
	return w.Flush()
}
