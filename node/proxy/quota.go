package proxy

import (
	"errors"
	"io"
	"net/http"
	"sync"
	"time"

	"github.com/iapmesh/iapmesh/node/proxy/gate"
	"github.com/iapmesh/iapmesh/node/proxy/upstream"
)

// Each tunnel, and each request of a protocol on top of HTTP, counts against its caller's limits at every
// node that it passes through (docs/limits.md).

// The quota counts connections, so these constants express the cost of fixed-size buffers as an equivalent
// number of connections.
const (
	gatewayConnections = 3 // total for a tunnel to SSH or a database
	uploadConnections  = 8 // extra for a long request body's HTTP/2 window and outgoing frame
	windowConnections  = 6 // extra for a response's HTTP/2 window while the client lags behind

	// behindAfter is how long a client may lag behind the server before the window is charged. Without this
	// delay, one short event sent to thousands of watches would charge thousands of empty windows.
	behindAfter = 250 * time.Millisecond
)

var (
	tooManyConnections = answer{status: http.StatusTooManyRequests, code: "too_many_connections",
		title: "You have too many open connections at this proxy",
		text:  "Close some of them, and try again.", err: gate.ErrTooManyConnections}
	tooManyBytes = answer{status: http.StatusTooManyRequests, code: "too_much_data",
		title: "Too much of your data waits in this proxy",
		text:  "Cancel stalled transfers, or run fewer at once.", err: gate.ErrTooManyBytes}
)

// openQuota sets x.quota, unless the request is plain HTTP. If it returns false, it has refused the request.
func (x *exchange) openQuota() bool {
	if x.route.kind.unlimited && !x.isTunnel() {
		return true
	}
	var err error
	x.quota, err = x.p.gate.OpenQuota(x.req.Caller)
	if err == nil && x.req.Route.Gateway() != "" {
		err = x.quota.Widen(gatewayConnections - 1)
	}
	if err != nil {
		x.refuse(tooManyConnections)
	}
	return err == nil
}

// isLong reports whether a body with this ContentLength may need more memory than a single connection is
// allowed.
func isLong(length int64) bool { return length < 0 || length > upstream.SmallBody }

// countUpload charges the quota for the buffers of a streamed request body. If it returns false, it has
// refused the request.
func (x *exchange) countUpload() bool {
	if x.quota == nil || !isLong(x.in.ContentLength) || x.quota.Widen(uploadConnections) == nil {
		return true
	}
	x.refuse(tooManyConnections)
	return false
}

// window wraps the body of an HTTP/2 response. While the body is not being read, net/http buffers a full
// flow-control window from the server, and cannot be paused. The window is therefore charged to the quota
// while the client lags behind, and the body is closed if that exceeds the limit.
type window struct {
	body  io.ReadCloser
	quota *gate.Quota

	mu      sync.Mutex
	timer   *time.Timer // calls count; runs only between Reads
	reading bool        // a Read is in progress, or there is nothing left to read
	behind  time.Time   // the time since which data may have been waiting
	emptied bool        // the last Read drained the buffered data
	counted bool
	err     error
}

// countWindow wraps res.Body in a window, or returns nil if there is nothing to charge. It must be called
// before anything else wraps the body.
func (x *exchange) countWindow(res *http.Response) *window {
	if x.quota == nil || res.ProtoMajor != 2 || res.Body == http.NoBody || !isLong(res.ContentLength) {
		return nil
	}
	w := &window{body: closeOnce(res.Body), quota: x.quota, behind: time.Now()}
	w.timer = time.AfterFunc(behindAfter, w.count)
	res.Body = w
	return w
}

func (w *window) count() {
	w.mu.Lock()
	defer w.mu.Unlock()
	if w.reading || w.counted || w.err != nil {
		return
	}
	w.err = w.quota.Widen(windowConnections)
	w.counted = w.err == nil
	if w.err != nil {
		w.body.Close()
	}
}

func (w *window) Read(p []byte) (int, error) {
	if err := w.beginRead(); err != nil {
		return 0, err
	}
	n, err := w.body.Read(p)
	if len(p) == 0 { // download.read has only waited for data, and reads it next
		return n, err
	}

	w.mu.Lock()
	defer w.mu.Unlock()
	w.reading, w.emptied = err != nil, n < len(p)
	if w.emptied {
		w.behind = time.Now()
	}
	if err == nil && !w.counted {
		w.timer.Reset(behindAfter - time.Since(w.behind))
	}
	return n, err
}

func (w *window) beginRead() error {
	w.mu.Lock()
	defer w.mu.Unlock()
	w.timer.Stop()
	w.reading = true
	if w.counted && w.emptied {
		_ = w.quota.Widen(-windowConnections) // shrinking never fails
		w.counted = false
	}
	return w.err
}

func (w *window) Close() error {
	w.timer.Stop()
	return w.body.Close()
}

// explain sets the outcome's reason for the audit log if the window caused the response to be cut off.
func (w *window) explain(o *gate.Outcome) {
	w.mu.Lock()
	defer w.mu.Unlock()
	if w.err != nil {
		o.Reason = "the client did not keep up with the response: " + w.err.Error()
	}
}

// overQuota converts an error from Quota.Reserve into a refusal. It returns other errors unchanged.
func overQuota(err error) error {
	if errors.Is(err, gate.ErrTooManyBytes) {
		return &refusal{tooManyBytes}
	}
	return err
}
