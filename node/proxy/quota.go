package proxy

import (
	"errors"
	"net/http"

	"github.com/iapmesh/iapmesh/node/internal/gate"
)

// Each tunnel, and each request of a protocol on top of HTTP, counts against its caller's limits at each node
// on its way (docs/limits.md).

var (
	tooManyConnections = answer{status: http.StatusTooManyRequests, code: "too_many_connections",
		title: "You have too many open connections at this proxy",
		text:  "Close some of them, and try again.", err: gate.ErrTooManyConnections}
	tooManyBytes = answer{status: http.StatusTooManyRequests, code: "too_much_data",
		title: "Too much of your data waits in this proxy",
		text:  "End transfers that are stuck, or run fewer at once.", err: gate.ErrTooManyBytes}
)

// openQuota sets x.quota, unless the request is plain HTTP. If it returns false, it has answered.
func (x *exchange) openQuota() bool {
	if x.route.kind.unlimited && !x.isTunnel() {
		return true
	}
	var err error
	x.quota, err = x.p.gate.OpenQuota(x.req.Caller)
	if err != nil {
		x.refuse(tooManyConnections)
	}
	return err == nil
}

// overQuota gives an error of Quota.Reserve its answer. Other errors stay as they are.
func overQuota(err error) error {
	if errors.Is(err, gate.ErrTooManyBytes) {
		return &refusal{tooManyBytes}
	}
	return err
}
