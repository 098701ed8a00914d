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

// bodyState is what has become of the body of a request.
type bodyState struct {
	duplex bool        // it is read while the response is written
	early  bool        // the response began before it was read: that ends an HTTP/1 connection
	read   atomic.Bool // to its end
	broken atomic.Bool // it could not be read to its end
	slow   atomic.Bool // because the client sent nothing for too long
	upload *upload     // nil unless it is long and is forwarded
}

// bodyTimedOut ends the read of a body whose client sends nothing any more.
func (x *exchange) bodyTimedOut() {
	x.w.unlessReleased(func(c *http.ResponseController) {
		x.body.slow.Store(true)
		_ = c.SetReadDeadline(time.Now())
	})
}

// endBody deals with what is left of the body when the request has been forwarded.
func (x *exchange) endBody() {
	if x.w.outlives {
		return
	}
	if x.body.early {
		// net/http waits for the rest of the body, and removes a deadline that was set before the handler returns.
		// No other request will use the connection.
		c := http.NewResponseController(x.w.ResponseWriter)
		time.AfterFunc(x.route.bodyWait, func() { _ = c.SetReadDeadline(time.Now()) })
	}
	if x.w.release(); x.permit.Err() != nil || x.body.slow.Load() { // the rest cannot be read
		x.dropBody()
	}
}

// dropBody has net/http close an HTTP/1 connection behind the answer, once the client has had time to read
// it. In full duplex it would take what is left of the body for the next request.
func (x *exchange) dropBody() {
	tooLarge := http.MaxBytesReader(x.w.ResponseWriter, io.NopCloser(strings.NewReader("x")), 0)
	_, _ = tooLarge.Read(make([]byte, 1)) // which is how it is told so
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

// counted counts a request's body, and says when it was read to its end, or how that failed.
type counted struct {
	io.ReadCloser
	n      *atomic.Int64
	ended  func(error) // io.EOF if all was well
	wait   time.Duration
	silent func() // called if nothing comes for this time; nil: never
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

// guardedBody is the body of a request. A transport may still read it when the request is over. These reads
// fail, because net/http does not allow them.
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

// Close leaves it to net/http to close the body.
func (b *guardedBody) Close() error {
	b.over.Store(true)
	return nil
}
