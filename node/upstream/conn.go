package upstream

import (
	"bufio"
	"cmp"
	"context"
	"errors"
	"io"
	"math"
	"net"
	"net/http"
	"net/http/httptrace"
	"net/textproto"
	"os"
	"syscall"
	"time"

	"github.com/iapmesh/iapmesh/internal/system"
)

// unwatchedFor is the longest that a request runs before its context is watched for cancellation. Most
// requests finish sooner, and so need no timer or callback of their own.
const unwatchedFor = 25 * time.Millisecond

// conn is an HTTP/1.1 connection managed by plain.
type conn struct {
	net.Conn
	raw   syscall.RawConn
	r     *bufio.Reader
	w     *bufio.Writer
	since time.Time // when the connection became idle; zero if it is new
	soon  time.Time // deadline that triggers watch; shared by consecutive requests

	onReadable func(fd uintptr) bool // sendOnce, bound once because a method value allocates

	// State of the current request.
	unsent  *http.Request // nil once sendOnce has taken it
	sendErr error
	ctx     context.Context
	stop    func() bool // unregisters the callback on ctx; nil until ctx is watched
	headBy  time.Time   // deadline for the response headers; zero once they have arrived
	left    int64       // remaining read limit, in bytes
	heard   bool        // whether any response bytes have been read
}

var (
	errTooLong = errors.New("the header of the answer is too long")
	errClosed  = errors.New("it closed the connection without an answer")
	errNotIdle = errors.New("it has closed an idle connection, or has sent something on it")
)

func newConn(to net.Conn) (*conn, error) {
	raw, err := to.(syscall.Conn).SyscallConn()
	if err != nil {
		to.Close()
		return nil, err
	}
	c := &conn{Conn: to, raw: raw}
	c.r, c.w = bufio.NewReader(c), bufio.NewWriter(c)
	c.onReadable = c.sendOnce
	return c, nil
}

// watch reports whether err only means that the request has outlasted unwatchedFor. If so, it arranges for
// the connection to be closed when the request's context is done, and the caller must retry the I/O.
func (c *conn) watch(err error) bool {
	if err == nil || c.stop != nil || !errors.Is(err, os.ErrDeadlineExceeded) {
		return false
	}
	c.soon, c.stop = time.Time{}, context.AfterFunc(c.ctx, func() { c.Close() })
	// Setting a deadline fails only on a closed connection, which the retry will report.
	_ = c.SetWriteDeadline(time.Time{})
	_ = c.SetReadDeadline(c.headBy)
	return true
}

// release finishes the current request. It returns false if the request's context has closed the connection.
func (c *conn) release() bool {
	stop := c.stop
	c.ctx, c.stop = nil, nil
	return stop == nil || stop()
}

func (c *conn) Read(b []byte) (int, error) {
	if c.left <= 0 {
		return 0, errTooLong
	}
	n, err := c.Conn.Read(b[:min(int64(len(b)), c.left)])
	if c.watch(err) {
		return c.Read(b)
	}
	c.left -= int64(n)
	c.heard = c.heard || n > 0
	return n, err
}

func (c *conn) Write(b []byte) (int, error) {
	n, err := c.Conn.Write(b)
	if c.watch(err) {
		more, err := c.Conn.Write(b[n:])
		return n + more, err
	}
	return n, err
}

// quiet reports whether the upstream has neither closed the connection nor sent unsolicited data.
func (c *conn) quiet(fd uintptr) bool { return system.NothingToRead(fd) && c.r.Buffered() == 0 }

func (c *conn) isIdle() (idle bool) {
	return c.raw.Control(func(fd uintptr) { idle = c.quiet(fd) }) == nil && idle
}

// exchange sends a request and reads the response headers.
func (c *conn) exchange(r *http.Request, wait time.Duration) (*http.Response, error) {
	now := time.Now()
	c.ctx, c.headBy, c.left, c.heard = r.Context(), now.Add(wait), maxHead, false
	if err := c.ctx.Err(); err != nil {
		return nil, err
	}

	if c.soon.Sub(now) < unwatchedFor/2 {
		c.soon = now.Add(unwatchedFor)
		if err := c.SetDeadline(c.soon); err != nil {
			return nil, err
		}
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
			if c.left, c.headBy = math.MaxInt64, (time.Time{}); c.stop != nil {
				err = c.SetReadDeadline(c.headBy)
			}
			return res, err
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
	err := c.raw.Read(c.onReadable)
	switch {
	case !c.watch(err):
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

	quiet := c.quiet(fd)
	if !quiet && !c.since.IsZero() {
		c.sendErr = errNotIdle
	} else {
		c.sendErr = c.write(r)
	}
	return !quiet || c.sendErr != nil
}

func (c *conn) write(r *http.Request) error {
	if head := appendHead(c.w.AvailableBuffer(), r); head != nil {
		_, err := c.Write(head)
		return err
	}
	if err := r.Write(c.w); err != nil {
		return err
	}
	return c.w.Flush()
}
