package proxy

import (
	"net/http"
	"time"

	"github.com/iapmesh/iapmesh/node/internal/traffic"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// countTraffic adds a completed request to its route's history. A request that crosses regions is counted
// only by the proxy that the client connected to.
func (x *exchange) countTraffic(now time.Time, status int) {
	if x.route == nil || x.req.Caller.Via != nil {
		return
	}

	result := traffic.Served
	switch {
	case x.refusal == rateLimited.code:
		result = traffic.RateLimited
	case status >= http.StatusInternalServerError:
		result = traffic.Failed
	case x.denial != nil, x.permit == nil && x.refusal != "":
		result = traffic.Refused
	}

	latency := traffic.NoLatency
	if x.permit != nil && x.req.Forwarded && !x.req.Stream {
		latency = now.Sub(x.started)
	}

	x.route.load.history.Add(now, result, latency)
}

// Traffic returns the recent request counts of one route, or the totals of all routes.
func (p *Proxy) Traffic(req *iapmeshv1.GetNodeTrafficRequest) *iapmeshv1.GetNodeTrafficResponse {
	histories := map[string]*traffic.History{}
	if current := p.plan.Load(); current != nil {
		for route, rp := range current.routes {
			histories[route.Name] = &rp.load.history
		}
	}

	return traffic.Report(req, p.started, histories)
}
