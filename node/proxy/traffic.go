package proxy

import (
	"context"
	"errors"
	"net/http"
	"time"

	"github.com/iapmesh/iapmesh/cluster/fleet/traffic"
	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/node/proxy/gateway"
	"github.com/iapmesh/iapmesh/node/proxy/gateway/probe"
	"github.com/iapmesh/iapmesh/policy"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// countTraffic adds a completed request to its route's history. A request that crosses regions is counted
// only by the proxy that the client connected to. That proxy cannot see inside a tunnel, so the proxy that
// runs the gateway adds the result of a login that did not succeed.
func (x *exchange) countTraffic(now time.Time, status int) {
	if x.route == nil {
		return
	}

	result := x.loginResult
	if x.req.Caller.Via != nil {
		if result != traffic.Served {
			x.route.load.history.AddResult(now, result)
		}
		return
	}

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

// loginWatcher observes the two steps of every gateway's login: authorizing the account, and logging in to
// the server.
type loginWatcher struct {
	gateway.Permit
	refusal                      error // the first error from Authorize
	authorized, loggedIn, failed bool
}

// watchLogin installs a loginWatcher on s and returns it. It must be called after s.OnLogin is set. The
// watcher calls accepted when the server accepts the login.
func watchLogin(s *gateway.Stream, accepted func()) *loginWatcher {
	w, next := &loginWatcher{Permit: s.Permit}, s.OnLogin
	s.Permit = w
	s.OnLogin = func(account string, worked bool, risk probe.Risk) {
		w.loggedIn, w.failed = worked, !worked
		if worked {
			accepted()
		}
		if next != nil {
			next(account, worked, risk)
		}
	}
	return w
}

func (w *loginWatcher) Authorize(op policy.Operation) error {
	err := w.Permit.Authorize(op)
	if !w.authorized && w.refusal == nil {
		w.authorized, w.refusal = err == nil, err
	}
	return err
}

// result classifies a connection whose gateway has returned err. A client that leaves before it names an
// account is not an error, and neither is anything that happens after a successful login.
func (w *loginWatcher) result(err error) traffic.Result {
	switch {
	case w.loggedIn, errors.Is(w.refusal, context.Canceled):
		return traffic.Served
	case w.refusal != nil && fault.KindOf(w.refusal).HTTPStatus() < http.StatusInternalServerError:
		return traffic.Refused
	case w.refusal != nil, w.failed, w.authorized && !gateway.IsEnd(err) && w.Err() == nil:
		return traffic.Failed
	}
	return traffic.Served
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
