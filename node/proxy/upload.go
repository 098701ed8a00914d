package proxy

import (
	"context"
	"io"
	"net/http"
	"sync"
	"time"

	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/node/internal/inflow"
	"github.com/iapmesh/iapmesh/node/internal/shed"
)

const (
	// bodyBufferCost covers a copy buffer of this size, and as many unread bytes.
	prepaidBytes = bodyBufferCost / 2

	// An upload asks for the larger window once it has forwarded fastBytes within fastWithin.
	fastBytes  = inflow.Window / 2
	fastWithin = 500 * time.Millisecond
)

var (
	errUploadShed = fault.New(fault.Exhausted,
		"the proxy has no room for more request data that waits for this route's application")
	errWindowExceeded = fault.New(fault.Invalid, "the client exceeded its HTTP/2 flow-control window")

	uploadShed = answer{status: http.StatusServiceUnavailable, code: overloaded.code, retry: true,
		title: overloaded.title,
		text:  "Too much data is waiting for it, so this upload was interrupted."}
)

// upload is a long request body that is forwarded while it arrives. It charges the memory that the body
// really holds to the route. An HTTP/2 window cannot be taken back, so the request is shed if the window
// fills while the route has no room.
type upload struct {
	io.ReadCloser
	x       *exchange
	limiter *shed.Limiter
	cancel  context.CancelCauseFunc
	length  int64 // -1: unknown
	stream  inflow.Stream
	metered bool // stream is set

	mu             sync.Mutex
	received, read int64
	readSize       int64       // of the latest Read's buffer
	unread         shed.Buffer // in the HTTP/2 server
	copying        shed.Buffer // the transport's buffer: an HTTP/2 frame of up to 512 KiB
	open           bool        // the request has become an open stream, whose fixed buffers are measured
	ended          bool

	mayEnlarge bool
	extra      int64 // of the window, reserved as optional
	markRead   int64 // where the current measurement of the rate began
	markTime   time.Time
}

// newUpload returns nil unless the request has a long body that is still to be read.
func newUpload(x *exchange) *upload {
	if !isLong(x.in.ContentLength) || x.in.GetBody != nil {
		return nil
	}

	limiter, route := x.p.limiter, &x.route.load.waiting
	u := &upload{ReadCloser: x.in.Body, x: x, limiter: limiter, length: x.in.ContentLength,
		unread: limiter.Buffer(route), copying: limiter.Buffer(route), markTime: x.started}
	u.stream, u.metered = inflow.StreamOf(x.in)

	// A stream could keep the window for days, and a caller's quota only covers the small window.
	u.mayEnlarge = u.metered && !x.req.Stream && x.quota == nil
	return u
}

// start begins to charge. The returned context ends if the upload is shed.
func (u *upload) start(ctx context.Context) context.Context {
	ctx, u.cancel = context.WithCancelCause(ctx)
	if u.metered {
		u.stream.Watch(u.noteReceived)
	}
	return ctx
}

func (u *upload) noteReceived(total int64) {
	u.mu.Lock()
	defer u.mu.Unlock()

	u.received = max(u.received, total)
	switch {
	case u.ended:
	case u.backlog() > inflow.Window+u.readSize: // a Read reopens the window before it is counted
		u.abort(errWindowExceeded)
	case !u.unread.Resize(max(u.unread.Size(), u.backlog()-prepaidBytes)):
		u.shed()
	}
}

// backlog is what has arrived but was not read, apart from what the optional window covers.
func (u *upload) backlog() int64 { return u.received - u.read - u.extra }

func (u *upload) Read(p []byte) (int, error) {
	if !u.beginRead(int64(len(p))) {
		return 0, errUploadShed
	}
	n, err := u.ReadCloser.Read(p)

	u.mu.Lock()
	defer u.mu.Unlock()
	u.read += int64(n)

	// An upload to a slow application keeps its charge between reads, so that newer uploads are shed first.
	if charge := max(u.backlog()-prepaidBytes, 0); charge < u.unread.Size()/4 {
		u.unread.Resize(charge)
	}

	if err != nil {
		u.release()
	} else if u.mayEnlarge && !u.ended && u.read-u.markRead >= fastBytes {
		u.enlargeIfFast()
	}
	return n, err
}

// beginRead charges the reader's buffer. It returns false if the upload was shed instead.
func (u *upload) beginRead(size int64) bool {
	u.mu.Lock()
	defer u.mu.Unlock()

	u.readSize = size
	if u.ended || u.open || u.copying.Resize(max(u.copying.Size(), size-prepaidBytes)) {
		return true
	}
	u.shed()
	return false
}

func (u *upload) enlargeIfFast() {
	now := u.x.p.cfg.Now()
	fast := now.Sub(u.markTime) < fastWithin
	u.markRead, u.markTime = u.read, now

	restFits := u.length >= 0 && u.length-u.read <= inflow.Window
	if !fast || restFits || !u.limiter.ReserveWindow(inflow.Extra) {
		return
	}
	if !u.stream.Enlarge() {
		u.limiter.ReleaseWindow(inflow.Extra)
		return
	}
	u.extra, u.mayEnlarge = inflow.Extra, false
}

// startStream corresponds to Slot.StartStream. Unread bytes still count as waiting.
func (u *upload) startStream() {
	u.mu.Lock()
	defer u.mu.Unlock()

	u.open = true
	u.copying.Resize(0)
}

func (u *upload) shed() {
	u.x.noteShed(u.x.p.cfg.Now())
	u.abort(errUploadShed)
}

// abort ends the request, and frees its unread bytes without waiting for the handler.
func (u *upload) abort(cause error) {
	u.cancel(cause)
	if u.metered {
		u.ReadCloser.Close()
	}
	u.release()
}

// release stops charging for the HTTP/2 window.
func (u *upload) release() {
	if u.metered && !u.ended {
		u.stream.Unwatch()
	}
	u.unread.Resize(0)
	u.limiter.ReleaseWindow(u.extra)
	u.extra, u.ended = 0, true
}

// end releases everything. Further calls do nothing.
func (u *upload) end() {
	u.mu.Lock()
	defer u.mu.Unlock()

	if u.extra > 0 {
		u.ReadCloser.Close() // the window must not stay full while a slow client reads the response
	}
	u.release()
	u.copying.Resize(0)
}
