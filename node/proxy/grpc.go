package proxy

import (
	"net/http"
	"strconv"
	"strings"
	"time"

	"google.golang.org/grpc/codes"

	"github.com/iapmesh/iapmesh/internal/page"
)

// grpcTimeoutUnits maps each unit suffix of the Grpc-Timeout header to its duration.
var grpcTimeoutUnits = map[byte]time.Duration{
	'H': time.Hour, 'M': time.Minute, 'S': time.Second,
	'm': time.Millisecond, 'u': time.Microsecond, 'n': time.Nanosecond,
}

// isGRPC reports whether h has a gRPC content type. It excludes gRPC-Web, which carries the status in the
// body.
func isGRPC(h http.Header) bool {
	kind, _, _ := strings.Cut(h.Get("Content-Type"), "+")
	return kind == "application/grpc"
}

// pastGRPCDeadline reports whether the request is a gRPC call whose deadline has passed. The application
// resets such a call, which is not a failure, and the reset can arrive before the client's own timer fires.
func (x *exchange) pastGRPCDeadline() bool {
	timeout := x.in.Header.Get("Grpc-Timeout")
	if timeout == "" || !isGRPC(x.in.Header) {
		return false
	}

	unit, ok := grpcTimeoutUnits[timeout[len(timeout)-1]]
	n, err := strconv.ParseUint(timeout[:len(timeout)-1], 10, 32)
	return ok && err == nil && int64(x.p.cfg.Now().Sub(x.started)/unit) >= int64(n)
}

// writeGRPC writes a as a gRPC status, if a has one, and reports whether it did. Otherwise clients would map
// the HTTP status to UNAVAILABLE. An ingress must not receive this response, because its 200 status would
// allow the request.
func (x *exchange) writeGRPC(a answer) bool {
	if a.grpc == codes.OK || x.isAuthCheck() || x.in.ProtoMajor != 2 || !isGRPC(x.in.Header) {
		return false
	}

	h := x.w.Header()
	h.Set(page.ResponseHeader, a.code)
	h.Set("Content-Type", "application/grpc")
	h.Set("Grpc-Status", strconv.Itoa(int(a.grpc)))
	h.Set("Grpc-Message", "iapmesh: "+a.title+". "+a.text+" Request "+x.req.ID)
	if seconds := h.Get("Retry-After"); seconds != "" {
		h.Set("Grpc-Retry-Pushback-Ms", seconds+"000")
	}
	x.w.WriteHeader(http.StatusOK)
	return true
}
