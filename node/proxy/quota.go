package proxy

import (
	"errors"
	"io"
	"net/http"
	"sync"
	"time"

	"github.com/iapmesh/iapmesh/node/internal/gate"
	"github.com/iapmesh/iapmesh/node/upstream"
)

// Each tunnel, and each request of a protocol on top of HTTP, counts against its caller's limits at each node
// on its way (docs/limits.md).

// Buffers of a fixed size count as connections.
const (
	gatewayConnections = 3 // a tunnel to SSH or a database, in all
	uploadConnections  = 8 // more for a long body of a request: its HTTP/2 window, and the frame that is sent
	windowConnections  = 6 // more for the HTTP/2 window of a response whose client is behind

	// behindAfter is how long a client may be slower than the server before the window counts. Without it, a
	// short event for thousands of watches would count thousands of empty windows.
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

// openQuota sets x.quota, unless the request is plain HTTP. If it returns false, it has answered.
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

// isLong reports whether a body with this ContentLength can take more memory than any connection may.
func isLong(length int64) bool { return length < 0 || length > upstream.SmallBody }

// countUpload counts the buffers for a body that is passed on while it arrives. If it returns false, it has
// answered.
func (x *exchange) countUpload() bool {
	if x.quota == nil || !isLong(x.in.ContentLength) || x.quota.Widen(uploadConnections) == nil {
		return true
	}
	x.refuse(tooManyConnections)
	return false
}

// window is the body of a response that arrives over HTTP/2. While nobody reads it, net/http takes a whole
// window from the server, and cannot be told to wait. So the window counts while the client is behind, and
// beyond the limit it is dropped.
type window struct {
	body  io.ReadCloser
	quota *gate.Quota

	mu      sync.Mutex
	timer   *time.Timer // of count; it runs between two Reads
	reading bool        // or there is nothing more to read
	behind  time.Time   // since when data may have waited
	emptied bool        // by the last Read
	counted bool
	err     error
}

// countWindow must come before anything else wraps the body. It returns nil if there is nothing to count.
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
		_ = w.quota.Widen(-windowConnections) // giving back never fails
		w.counted = false
	}
	return w.err
}

func (w *window) Close() error {
	w.timer.Stop()
	return w.body.Close()
}

// explain has the audit log say why the response was cut off, if it was.
func (w *window) explain(o *gate.Outcome) {
	w.mu.Lock()
	defer w.mu.Unlock()
	if w.err != nil {
		o.Reason = "the client did not keep up with the response: " + w.err.Error()
	}
}

// overQuota gives an error of Quota.Reserve its answer. Other errors stay as they are.
func overQuota(err error) error {
	if errors.Is(err, gate.ErrTooManyBytes) {
		return &refusal{tooManyBytes}
	}
	return err
}
