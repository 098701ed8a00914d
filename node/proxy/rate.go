package proxy

import (
	"errors"
	"fmt"
	"net/http"
	"strconv"
	"time"

	"google.golang.org/grpc/codes"

	"github.com/iapmesh/iapmesh/internal/diag"
	"github.com/iapmesh/iapmesh/internal/text/phrase"
	"github.com/iapmesh/iapmesh/node/proxy/gate"
)

// The gate enforces each route's rate limit. This file writes the response to a rate-limited request.

var rateLimited = answer{status: http.StatusTooManyRequests, code: "rate_limited", title: "Too many requests",
	cause: diag.CauseRateLimited, grpc: codes.ResourceExhausted}

// refuseRate responds to a request that exceeds its route's rate limit.
func (x *exchange) refuseRate(rateErr *gate.RateError) {
	// Round up, so that a client that waits this long is served.
	wait := (rateErr.RetryAfter + time.Second - 1).Truncate(time.Second)
	h := x.w.Header()
	h.Set("Retry-After", strconv.Itoa(int(wait.Seconds())))
	if x.corsOrigin() != "" {
		h.Add("Access-Control-Expose-Headers", "Retry-After")
	}
	rate, a := x.req.Route.Rate, rateLimited.after(rateErr)
	period := map[time.Duration]string{time.Second: "second", time.Minute: "minute", time.Hour: "hour"}
	what := "request"
	if x.isTunnel() {
		a.title, what = "Too many new connections", "new connection"
	}
	a.text = fmt.Sprintf("This application allows %s per %s. Try again in %s.",
		phrase.Count(rate.Requests(), what), period[rate.Period()], phrase.Duration(wait))
	x.refuse(a)
}

// repeatsRateRefusal reports whether the caller already hit the same rate limit within the last minute. Only
// the first refusal gets an audit record and a log line.
func repeatsRateRefusal(a answer) bool {
	rateErr, ok := errors.AsType[*gate.RateError](a.err)
	return ok && !rateErr.First
}
