package proxy

import (
	"errors"
	"maps"
	"net/http"
	"sync"
	"sync/atomic"
	"time"

	"github.com/iapmesh/iapmesh/node/internal/gate"
)

// writer is the only way to the user, and counts what is sent. If the request has a permit, it lets nothing
// out before Permit.Sync allows it.
type writer struct {
	http.ResponseWriter
	x        *exchange
	status   int
	bytes    atomic.Int64 // a hijacked connection is written by another goroutine
	received atomic.Int64
	began    atomic.Bool
	shed     atomic.Bool // the response was dropped to stay within the memory budget
	expect   int64       // bytes of the answer, if its length is known
	withheld bool        // the user got a refusal in place of the response
	outlives bool        // it is a WebSocket that stays open when the handler returns

	mu       sync.Mutex
	released bool // other goroutines may no longer set deadlines
}

var errWithheld = errors.New("the response may not be sent")

// sync returns nil if the response may begin. A refusal may, once its record is on disk: it may have to say
// that access has ended.
func (w *writer) sync(expected gate.Outcome) error {
	if w.x.permit == nil || w.x.refusal != "" {
		return nil
	}
	return w.x.permit.Sync(expected)
}

// clear reports whether the response may begin. If not, it sends a refusal instead, and drops all that is
// written later.
func (w *writer) clear(expected gate.Outcome) bool {
	if w.status != 0 {
		return !w.withheld
	}
	err := w.sync(expected)
	if err == nil {
		return true
	}
	maps.DeleteFunc(w.Header(), func(name string, lines []string) bool {
		return name != "Connection" || !lists(lines, "close")
	})
	w.expect = 0
	w.x.unanswered(err)
	w.withheld = true
	return false
}

// begin sends the head of the final response, and reports whether its body may follow.
func (w *writer) begin(status int, expected gate.Outcome) bool {
	if !w.clear(expected) {
		return false
	}
	if x := w.x; w.status == 0 {
		w.status = status
		w.began.Store(true)
		x.addRenewed(w.Header())
		x.restrictCaching(w.Header(), status)
		x.body.early = x.body.duplex && x.in.ProtoMajor == 1 && !x.body.read.Load()
		// The node may have begun to stop while the application worked.
		last := x.in.ProtoMajor == 1 && status != http.StatusSwitchingProtocols && draining(x.in)
		// Another proxy writes its own framing, over a connection that nothing in between can read.
		// If its body is still arriving, net/http would hold the response back to keep that connection.
		framed := x.req.Caller.Via != nil && x.body.read.Load()
		if last || x.body.early || !framed && endsUnclearly(x.in) {
			w.Header().Set("Connection", "close")
		}
		if x.in.ProtoMajor == 2 && !x.handedOver && x.in.Body != nil {
			_ = x.in.Body.Close() // or a client that does not read the response could keep a full window here
		}
	}
	w.ResponseWriter.WriteHeader(status)
	return true
}

func (w *writer) WriteHeader(status int) {
	if status >= http.StatusOK || status == http.StatusSwitchingProtocols {
		w.begin(status, gate.Outcome{})
	} else if w.sync(gate.Outcome{}) == nil {
		stripAnswer(w.Header())
		w.ResponseWriter.WriteHeader(status)
	}
}

// endsUnclearly reports whether another server could see the end of an HTTP/1 request elsewhere. Whatever
// follows it on the connection may not count as a request (RFC 9112 §6.1). net/http removes Content-Length if
// there is Transfer-Encoding, and Transfer-Encoding from HTTP/1.0, and does not say so.
func endsUnclearly(r *http.Request) bool { return len(r.TransferEncoding) > 0 || !r.ProtoAtLeast(1, 1) }

func (w *writer) Write(b []byte) (int, error) {
	if w.status == 0 {
		w.WriteHeader(http.StatusOK)
	}
	if w.withheld {
		return 0, errWithheld
	}
	n, err := w.ResponseWriter.Write(b)
	if total := w.bytes.Add(int64(n)); err == nil && total < w.expect {
		err = http.NewResponseController(w.ResponseWriter).Flush() // more will come, nobody knows when
	}
	return n, err
}

// FlushError is what http.ResponseController calls. A flush sends the head, too.
func (w *writer) FlushError() error {
	if w.status == 0 {
		w.WriteHeader(http.StatusOK)
	}
	return http.NewResponseController(w.ResponseWriter).Flush()
}

// Unwrap lets http.ResponseController reach the connection.
func (w *writer) Unwrap() http.ResponseWriter { return w.ResponseWriter }

// release keeps other goroutines away from the connection: a response must not be touched once its handler
// has returned, and a refusal must not be cut.
func (w *writer) release() {
	w.mu.Lock()
	defer w.mu.Unlock()
	w.released = true
}

// unlessReleased lets another goroutine than the handler's set deadlines.
func (w *writer) unlessReleased(set func(*http.ResponseController)) {
	w.mu.Lock()
	defer w.mu.Unlock()
	if !w.released {
		set(http.NewResponseController(w.ResponseWriter))
	}
}

// Interrupt implements gate.Protocol. Nothing else would end a read from a client that is stuck, or a write
// to it.
func (x *exchange) Interrupt() {
	x.w.unlessReleased(func(c *http.ResponseController) {
		until := time.Now()
		_, finishes := x.protocol.(finisher)
		if !finishes || !x.body.read.Load() { // after it, net/http takes the client for gone
			_ = c.SetReadDeadline(until)
		}
		if finishes || isGRPC(x.in.Header) {
			until = until.Add(cutWait) // for endCall
		}
		if x.w.began.Load() {
			_ = c.SetWriteDeadline(until)
		}
	})
}
