package proxy

import (
	"errors"
	"maps"
	"net/http"
	"sync"
	"sync/atomic"
	"time"

	"github.com/iapmesh/iapmesh/node/proxy/gate"
)

// writer is the http.ResponseWriter through which all output to the user passes. It counts the bytes sent. If
// the request has a permit, writer sends nothing until Permit.Sync allows it.
type writer struct {
	http.ResponseWriter
	x        *exchange
	status   int
	bytes    atomic.Int64 // atomic because another goroutine writes a hijacked connection
	received atomic.Int64
	began    atomic.Bool
	shed     atomic.Bool // the response was dropped to stay within the memory budget
	expect   int64       // length of the response body, if known
	withheld bool        // a refusal was sent instead of the response
	outlives bool        // the request is a WebSocket that stays open after the handler returns

	mu       sync.Mutex
	released bool // other goroutines may no longer set deadlines
}

var errWithheld = errors.New("the response may not be sent")

// sync returns nil if the response may be sent, as determined by Permit.Sync. A refusal may always be sent,
// because its audit record is already on disk and it may have to tell the user that their access has ended.
func (w *writer) sync(expected gate.Outcome) error {
	if w.x.permit == nil || w.x.refusal != "" {
		return nil
	}
	return w.x.permit.Sync(expected)
}

// clear reports whether the response may start. If not, it sends a refusal instead, and later writes are
// discarded.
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

// begin sends the headers of the final response, and reports whether the body may follow.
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
		// The node may have started draining while the application was handling the request.
		last := x.in.ProtoMajor == 1 && status != http.StatusSwitchingProtocols && draining(x.in)
		// The framing of a request from another proxy is unambiguous, because that proxy writes it over a
		// connection that no intermediary can read. The exemption applies only once the body has been read.
		// Before that, net/http would delay the response in order to keep the connection open.
		framed := x.req.Caller.Via != nil && x.body.read.Load()
		if last || x.body.early || !framed && endsUnclearly(x.in) {
			w.Header().Set("Connection", "close")
		}
		if x.in.ProtoMajor == 2 && !x.handedOver && x.in.Body != nil {
			_ = x.in.Body.Close() // otherwise a client that never reads could pin a full window of data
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

// endsUnclearly reports whether an HTTP/1 request's framing may be ambiguous, so that another server could
// disagree about where it ends. Data that follows it on the connection must not be treated as a request (RFC
// 9112 §6.1). The check is conservative because net/http silently removes Content-Length if there is a
// Transfer-Encoding, and removes Transfer-Encoding from HTTP/1.0 requests.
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
		err = http.NewResponseController(w.ResponseWriter).Flush() // the rest may take arbitrarily long to arrive
	}
	return n, err
}

// FlushError flushes the response, sending the headers first if necessary. It is called by
// http.ResponseController.
func (w *writer) FlushError() error {
	if w.status == 0 {
		w.WriteHeader(http.StatusOK)
	}
	return http.NewResponseController(w.ResponseWriter).Flush()
}

// Unwrap lets http.ResponseController reach the connection.
func (w *writer) Unwrap() http.ResponseWriter { return w.ResponseWriter }

// release stops other goroutines from setting deadlines on the connection. A response must not be touched
// after its handler has returned, and a refusal must not be interrupted.
func (w *writer) release() {
	w.mu.Lock()
	defer w.mu.Unlock()
	w.released = true
}

// unlessReleased calls set unless release has been called. It lets goroutines other than the handler set
// deadlines safely.
func (w *writer) unlessReleased(set func(*http.ResponseController)) {
	w.mu.Lock()
	defer w.mu.Unlock()
	if !w.released {
		set(http.NewResponseController(w.ResponseWriter))
	}
}

// Interrupt implements gate.Protocol. It sets deadlines, which are the only way to unblock a read from or a
// write to a stuck client.
func (x *exchange) Interrupt() {
	x.w.unlessReleased(func(c *http.ResponseController) {
		until := time.Now()
		_, finishes := x.protocol.(finisher)
		if !finishes || !x.body.read.Load() { // after a read deadline, net/http treats the client as disconnected
			_ = c.SetReadDeadline(until)
		}
		if finishes || isGRPC(x.in.Header) {
			until = until.Add(cutWait) // leave time for endCall to write
		}
		if x.w.began.Load() {
			_ = c.SetWriteDeadline(until)
		}
	})
}
