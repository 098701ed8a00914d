package proxy

import (
	"context"
	"errors"
	"net/http"
	"net/netip"
	"strings"
	"time"

	"go.opentelemetry.io/otel/trace"

	"github.com/iapmesh/iapmesh/internal/target"
	"github.com/iapmesh/iapmesh/node/assertion"
	"github.com/iapmesh/iapmesh/node/internal/gate"
	"github.com/iapmesh/iapmesh/node/internal/shed"
	"github.com/iapmesh/iapmesh/node/internal/traffic"
	"github.com/iapmesh/iapmesh/node/resource"
	"github.com/iapmesh/iapmesh/node/session"
	"github.com/iapmesh/iapmesh/node/state"
	"github.com/iapmesh/iapmesh/node/upstream"
)

// exchange is one HTTP request, and what is known of it so far.
type exchange struct {
	p       *Proxy
	w       writer
	in      *http.Request
	body    bodyState
	ctx     context.Context // ends with the client, and with the permit once there is one
	started time.Time

	req         gate.Request // as policies and records see it
	plan        *plan        // of req.View
	route       *routePlan   // of req.Route
	protocol    protocol     // of route; never nil
	source      source
	ingress     ingress         // which asks about the request, and forwards it itself
	fromTraces  bool            // req.Caller.Via has tracing on: the trace context is its own, not the client's
	serverGroup *upstream.Group // takes the place of the route's, if that is a fleet
	localOnly   bool            // no node of another region may get the request

	program   *session.Credential // in which the session came; nil: in a cookie
	invalid   error               // why the token that came does not count
	unchecked error               // why the renewal neither confirmed nor refused the sign-in
	renewal   *session.Renewal    // of the session's token; nil: not needed, or not possible

	quota  *gate.Quota  // nil: plain HTTP, or it has not come to the gate
	permit *gate.Permit // nil unless the request was allowed
	denial *gate.Denial // nil unless it was denied

	slot shed.Slot // held while the request waits for its upstream
	hops string    // the value of headerHops for the upstream

	assertion  assertion.Assertion
	secrets    []header           // for the application
	upstream   *upstream.Upstream // that answered, or should
	pinned     *upstream.Group    // tries no other upstream than that; nil: the request may fail over
	unpinned   *answer            // if that upstream cannot be reached; set with pinned
	affinityID string             // id of the upstream that the browser's cookie names
	handedOver bool               // an upstream may have got the request
	sent       bool               // the upstream answered, and counts the request until it is over
	accepted   *http.Response     // with which the application takes a WebSocket

	outcome gate.Outcome // its receipt and its reason; the writer knows the rest
	refusal string       // the code of the node's own answer

	loginResult traffic.Result // Served unless a gateway on this node refused or failed the login
	span        trace.Span     // nil: tracing is off, or it is not known yet who sends the request
}

// serve takes the request through its steps. Each one that stops it has answered.
func (x *exchange) serve() {
	originForm(x.in)
	var old error
	if x.p.cfg.OldView != nil {
		old = x.p.cfg.OldView() // first: the view that is loaded then is at least as new
	}
	view := x.p.cfg.Views.Load()
	if view == nil {
		x.setSource(nil)
		x.refuse(notReady)
		return
	}
	x.setView(view)
	x.noteForwarder()
	if x.p.cfg.Second != nil && x.p.cfg.Second() {
		x.refuse(secondProcess)
		return
	}
	if old != nil {
		x.refuse(notReady.after(old))
		return
	}
	if p := view.Problem; p != nil && p.Cause == state.CauseDisk {
		x.refuse(notRecorded.after(p.Err))
		return
	}
	if view.Problem != nil {
		x.refuse(notUnderstood.after(view.Problem.Err))
		return
	}
	var err error
	switch {
	case x.req.Caller.Via != nil:
	case x.asks(askPath):
		x.ingress = forwardAuth
		err = x.describe()
	case x.envoyAsks():
		x.ingress = envoy
		answer := &envoyAnswer{to: x.w.ResponseWriter, header: http.Header{}}
		x.w.ResponseWriter = answer
		defer answer.send()
		err = x.describeEnvoy()
	}
	if err != nil {
		x.refuse(badRequest.because(err))
		return
	}
	if x.req.Host, err = hostOf(x.in); err != nil {
		x.refuse(badRequest.because(err))
		return
	}
	if x.in.Method == http.MethodOptions && x.in.RequestURI == "*" && !x.asked() { // "are you there?"
		x.mark(x.w.Header())
		x.w.WriteHeader(http.StatusOK)
		return
	}
	if !target.ServesMethod(x.in.Method) || x.in.RequestURI == "*" {
		x.refuse(badMethod)
		return
	}
	if x.req.Path, err = target.Parse(x.in.RequestURI); err != nil {
		x.refuse(badRequest.because(err))
		return
	}
	if x.req.MovesTo, err = destinationOf(x.in, x.req.Host); err != nil {
		x.refuse(badRequest.because(err))
		return
	}
	if !x.plan.knows(x.req.Host) {
		x.refuse(unknownHost)
		return
	}
	if target.Reserved(x.req.View.Config, x.req.Host, x.req.Path.Clean) {
		// These requests must come here themselves.
		if x.asked() || x.req.Caller.Via != nil && !isForNode(x.req.Path.Clean) {
			x.refuse(notFound)
			return
		}
		if !strings.HasPrefix(x.req.Path.Clean, resource.TunnelPrefix) {
			x.serveOwn()
			return
		}
		if !x.wantsTunnel() {
			return
		}
	}
	if x.req.Host == x.plan.device { // also if a route has a wildcard for it
		x.refuse(notForDevices)
		return
	}
	if !x.findRoute() || x.answerPreflight() {
		return
	}
	x.protocol, err = x.route.kind.begin(x)
	if err != nil {
		x.refuse(badRequest.because(err))
		return
	}
	err = x.findProgram()
	if err != nil || x.program != nil || x.req.Caller.Session != nil || !x.route.kind.cookies {
		x.serveProgram(err)
		return
	}
	if err := x.authenticate(); err != nil {
		x.unauthenticated(err)
		return
	}
	x.proceed()
}

// setView takes the view, and what follows from it alone.
func (x *exchange) setView(view *state.View) {
	x.req.View, x.plan = view, x.p.planFor(view)
	x.setSource(x.plan.trusted)
}

func (x *exchange) setSource(trusted []netip.Prefix) {
	x.source = sourceOf(x.in, trusted)
	x.req.Caller.Source = x.source.client
}

func (x *exchange) setRoute(r *resource.Route) { x.req.Route, x.route = r, x.plan.routes[r] }

// findRoute sets the route and its upstream.
func (x *exchange) findRoute() bool {
	r, err := x.p.gate.Match(x.req.View, &x.req)
	x.setRoute(r)
	switch {
	case err == nil && x.pick():
		return true
	case err == nil:
		x.refuse(notFound)
	case errors.Is(err, gate.ErrNoRoute):
		x.refuse(x.noRoute())
	case errors.Is(err, gate.ErrNotServed) && x.req.View.Keyring.Unconfirmed() != nil:
		x.refuse(restored) // the restore has quarantined this node, and no other one would serve either
	case errors.Is(err, gate.ErrNotServed):
		x.refuse(notHere)
	default:
		x.refuse(badRequest.because(err))
	}
	return false
}

// pick sets the upstream: the ingress that asks, or one of the route. It returns false if only an ingress
// forwards the requests of this route, or if none does.
func (x *exchange) pick() bool {
	switch {
	case x.asked() && !x.route.kind.ingress:
		return false
	case x.req.Route.AnswersItself():
		return !x.asked() // an ingress would forward the request
	case x.asked():
		x.req.Upstream = x.source.text
		return true
	case x.route.regions != nil:
		return x.pickServer()
	case x.route.upstreams == nil:
		return false
	}
	if x.upstream = x.affinityUpstream(); x.upstream == nil {
		x.upstream = x.group().Pick()
	}
	x.req.Upstream = x.upstream.Name
	return true
}
