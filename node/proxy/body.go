package proxy

import (
	"context"
	"io"
	"net/http"
	"strings"
	"sync"
	"sync/atomic"
	"time"
)

// bodyState tracks the progress of reading a request body.
type bodyState struct {
	duplex bool        // the body is read while the response is written
	early  bool        // the response started before the body was read, so HTTP/1 closes the connection
	read   atomic.Bool // the body was read to EOF
	broken atomic.Bool // reading failed before EOF
	slow   atomic.Bool // reading timed out because the client stalled
	upload *upload     // nil unless the body is large and is being forwarded
}

// bodyTimedOut interrupts the read of a request body whose client has stopped sending.
func (x *exchange) bodyTimedOut() {
	x.w.unlessReleased(func(c *http.ResponseController) {
		x.body.slow.Store(true)
		_ = c.SetReadDeadline(time.Now())
	})
}

// endBody handles the unread remainder of the request body after the request has been forwarded.
func (x *exchange) endBody() {
	if x.w.outlives {
		return
	}
	if x.body.early {
		// net/http waits for the rest of the body, and clears any deadline set before the handler returns.
		// Setting a deadline later is safe because no other request will use the connection.
		c := http.NewResponseController(x.w.ResponseWriter)
		time.AfterFunc(x.route.bodyWait, func() { _ = c.SetReadDeadline(time.Now()) })
	}
	x.w.release()
	if x.permit.Err() != nil || x.body.slow.Load() { // the rest of the body cannot be read
		x.dropBody()
	}
}

// dropBody makes net/http close an HTTP/1 connection after the response, once the client has had time to read
// it. Otherwise, in full-duplex mode, net/http would parse the rest of the body as the next request.
func (x *exchange) dropBody() {
	tooLarge := http.MaxBytesReader(x.w.ResponseWriter, io.NopCloser(strings.NewReader("x")), 0)
	_, _ = tooLarge.Read(make([]byte, 1)) // exceeding the limit makes net/http close the connection
}

// closeOnCancel closes an HTTP/2 response when ctx ends. Once the response has begun, Go's transport does not
// notice a cancellation while it waits for the upstream to read the request's body.
func closeOnCancel(ctx context.Context, res *http.Response) (stop func() bool) {
	body := closeOnce(res.Body)
	res.Body = body
	return context.AfterFunc(ctx, func() { _ = body.Close() })
}

// closedOnce is an HTTP/2 response body that may be closed repeatedly. Go's transport would add the unread
// bytes to the connection's window each time.
type closedOnce struct {
	io.Reader
	close func() error
}

func closeOnce(body io.ReadCloser) closedOnce { return closedOnce{body, sync.OnceValue(body.Close)} }

func (c closedOnce) Close() error { return c.close() }

// counted wraps a request body to count its bytes and to report when reading finishes or fails.
type counted struct {
	io.ReadCloser
	n      *atomic.Int64
	ended  func(error) // called with io.EOF on success
	wait   time.Duration
	silent func() // if set, called when a read blocks for longer than c.wait
	timer  *time.Timer
}

func (c *counted) Read(b []byte) (int, error) {
	switch {
	case c.silent == nil:
	case c.timer == nil:
		c.timer = time.AfterFunc(c.wait, c.silent)
	default:
		c.timer.Reset(c.wait)
	}
	n, err := c.ReadCloser.Read(b)
	if c.timer != nil {
		c.timer.Stop()
	}
	c.n.Add(int64(n))
	if err != nil {
		c.ended(err)
	}
	return n, err
}

// guardedBody wraps a request body, which a transport may still read after the handler has returned. It fails
// such reads, because net/http does not allow them.
type guardedBody struct {
	io.ReadCloser
	over atomic.Bool
}

func (b *guardedBody) Read(p []byte) (int, error) {
	if b.over.Load() {
		return 0, http.ErrBodyReadAfterClose
	}
	return b.ReadCloser.Read(p)
}

// Close makes later reads fail. Closing the underlying body is left to net/http.
func (b *guardedBody) Close() error {
	b.over.Store(true)
	return nil
}
