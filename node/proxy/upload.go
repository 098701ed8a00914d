package proxy

import (
	"context"
	"io"
	"net/http"
	"net/http/httptrace"
	"sync"

	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/node/proxy/internal/inflow"
	"github.com/iapmesh/iapmesh/node/proxy/internal/shed"
)

// prepaidBytes is how much of the copy buffer, and how much unread data, an upload may use without an extra
// charge. Both are covered by bodyBufferCost.
const prepaidBytes = bodyBufferCost / 2

var (
	errUploadShed = fault.New(fault.Exhausted,
		"the proxy has no room for more request data that waits for this route's application")

	uploadShed = answer{status: http.StatusServiceUnavailable, code: overloaded.code, retry: true,
		title: overloaded.title,
		text:  "Too much data is waiting for it, so this upload was interrupted."}
)

// upload is a long request body that is forwarded as it arrives. It charges the route for the memory that the
// body actually holds. An HTTP/2 flow-control window cannot be revoked, so the request is shed if the window
// fills while the route has no capacity.
type upload struct {
	io.ReadCloser
	x       *exchange
	cancel  context.CancelCauseFunc
	stream  inflow.Stream
	metered bool // whether stream is set

	mu             sync.Mutex
	received, read int64
	unread         shed.Buffer // bytes buffered in the HTTP/2 server
	copying        shed.Buffer // the transport's buffer: an HTTP/2 frame of up to 512 KiB
	// open is set once the request has become an open stream. The copy buffer then counts as part of measured
	// memory, and is not charged to the route.
	open  bool
	ended bool
}

// newUpload returns an upload for the request, or nil unless the request has a long body that has not been
// read yet.
func newUpload(x *exchange) *upload {
	if !isLong(x.in.ContentLength) || x.in.GetBody != nil {
		return nil
	}

	limiter, route := x.p.limiter, &x.route.load.waiting
	u := &upload{ReadCloser: x.in.Body, x: x, unread: limiter.Buffer(route), copying: limiter.Buffer(route)}
	u.stream, u.metered = inflow.StreamOf(x.in)
	return u
}

// start starts charging for received bytes. The returned context is canceled if the upload is shed.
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
	if !u.ended && !u.unread.Resize(max(u.unread.Size(), u.backlog()-prepaidBytes)) {
		u.shed()
	}
}

// backlog returns the number of bytes that have arrived but have not been read.
func (u *upload) backlog() int64 { return u.received - u.read }

func (u *upload) Read(p []byte) (int, error) {
	// An ordinary upload will fill the transport's buffer, so charge for all of it in advance. Most gRPC
	// streams never touch more than the buffer's first page, so they are charged only for the bytes read. The
	// rest of their buffer is accounted for by measuring memory use.
	if !u.x.req.Stream && !u.chargeBuffer(len(p)) {
		return 0, errUploadShed
	}

	n, err := u.ReadCloser.Read(p)
	if !u.chargeBuffer(n) {
		return 0, errUploadShed
	}

	u.mu.Lock()
	defer u.mu.Unlock()
	u.read += int64(n)

	// An upload to a slow application keeps its charge between reads, so that newer uploads are shed first.
	if charge := max(u.backlog()-prepaidBytes, 0); charge < u.unread.Size()/4 {
		u.unread.Resize(charge)
	}

	if err != nil {
		u.release()
	}
	return n, err
}

// chargeBuffer charges at least size bytes of the reader's buffer. It returns false if the upload was shed.
func (u *upload) chargeBuffer(size int) bool {
	u.mu.Lock()
	defer u.mu.Unlock()

	if u.ended || u.open || u.copying.Resize(max(u.copying.Size(), int64(size)-prepaidBytes)) {
		return true
	}
	u.shed()
	return false
}

// wroteRequest stops charging for the transport's buffer once the request is written, which can be long
// before a slow upstream responds. Stopping when the body has been read to the end would be too early,
// because the last bytes may still be in the buffer.
func (u *upload) wroteRequest(httptrace.WroteRequestInfo) {
	u.mu.Lock()
	defer u.mu.Unlock()

	u.copying.Resize(0)
}

// startStream stops charging for the copy buffer when the request becomes an open stream (see
// Slot.StartStream). Unread bytes are still charged, as they are for a waiting request.
func (u *upload) startStream() {
	u.mu.Lock()
	defer u.mu.Unlock()

	u.open = true
	u.copying.Resize(0)
}

// shed cancels the request and frees its unread bytes without waiting for the handler.
func (u *upload) shed() {
	u.x.noteShed(u.x.p.cfg.Now())
	u.cancel(errUploadShed)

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
	u.ended = true
}

// end releases everything. Further calls do nothing.
func (u *upload) end() {
	u.mu.Lock()
	defer u.mu.Unlock()

	u.release()
	u.copying.Resize(0)
}
