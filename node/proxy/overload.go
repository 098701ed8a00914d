package proxy

import (
	"net/http"
	"strings"
	"time"

	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/internal/proclimit"
	"github.com/iapmesh/iapmesh/node/proxy/internal/inflow"
	"github.com/iapmesh/iapmesh/node/proxy/internal/shed"
)

// Estimates of the memory that a waiting request holds, in bytes.
const (
	requestCost    = 44 << 10 // its goroutine, its state and a plain connection to the upstream
	headerLineCost = 64       // per header line, in addition to its text
	// Buffers for a long body; the upload type charges more if the upstream falls behind.
	bodyBufferCost = 64 << 10
)

var overloaded = answer{status: http.StatusServiceUnavailable, code: "overloaded", retry: true,
	title: "The application is overloaded",
	text:  "It has too many pending requests or open streams, so this request was not sent. Try again soon.",
	err:   fault.New(fault.Exhausted, "the proxy has no room for more requests on this route")}

func newLimiter() *shed.Limiter {
	return shed.New(shed.Config{Memory: proclimit.Memory(), StreamMemory: proclimit.MaxMemory(),
		Files: proclimit.Files(), LiveMemory: proclimit.LiveMemory})
}

// acquireSlot reserves capacity for the request to wait for its upstream. If it returns false, it has refused
// the request. It runs before authorization, because shed requests would also pile up if each waited for an
// audit record.
func (x *exchange) acquireSlot() (ok bool) {
	upload := newUpload(x)
	cost := memoryCost(x.in, upload != nil && upload.metered)
	x.slot, ok = x.p.limiter.Acquire(&x.route.load.waiting, cost, x.socketCost())
	if ok {
		if upload != nil {
			x.body.upload, x.ctx = upload, upload.start(x.ctx)
		}
		return true
	}

	x.noteShed(x.started)
	if x.in.ProtoMajor == 1 { // an idle connection costs about as much as a waiting request
		x.w.Header().Set("Connection", "close")
	}
	x.refuse(overloaded)
	return false
}

// releaseSlot releases all capacity that the request has reserved. Further calls do nothing.
func (x *exchange) releaseSlot() {
	x.slot.Release()
	if x.body.upload != nil {
		x.body.upload.end()
	}
}

func (x *exchange) noteShed(now time.Time) {
	x.route.load.shed.note(now)
	x.p.metrics.shed.WithLabelValues(x.req.Route.Name).Inc()
}

// noteStream stops counting the request as waiting if the response opens a stream, or if the request counts
// against its caller's quota. Other requests still count as waiting, because an upstream can also hang in the
// middle of a response.
func (x *exchange) noteStream(res *http.Response) {
	if x.req.Stream || x.quota != nil ||
		res.ContentLength < 0 && strings.HasPrefix(res.Header.Get("Content-Type"), "text/event-stream") {
		x.slot.StartStream()
		if x.body.upload != nil {
			x.body.upload.startStream()
		}
	}
}

// memoryCost returns the number of bytes charged to a request on admission. An HTTP/2 body that is not
// metered as it arrives, such as on another program's http.Server, is charged for its flow-control window in
// advance.
func memoryCost(r *http.Request, metered bool) int64 {
	cost := requestCost + len(r.RequestURI)
	for name, lines := range r.Header {
		for _, line := range lines {
			cost += headerLineCost + len(name) + len(line)
		}
	}

	if metered || r.ContentLength < 0 || r.ProtoMajor == 1 && r.ContentLength > bodyBufferCost {
		return int64(cost) + bodyBufferCost
	}
	return int64(cost) + min(r.ContentLength, inflow.Window)
}

// socketCost counts the connections that the request does not share with other requests.
func (x *exchange) socketCost() (sockets int64) {
	if x.in.ProtoMajor == 1 {
		sockets++
	}

	sharesUpstream := x.req.Stream && isGRPC(x.in.Header) ||
		x.goesToNode() && !x.upgrades() && !isLong(x.in.ContentLength)
	if !sharesUpstream {
		sockets++
	}
	return sockets
}
