package proxy

import (
	"context"
	"errors"
	"net/http"
	"net/netip"
	"strings"
	"time"

	"go.opentelemetry.io/otel/trace"

	"github.com/iapmesh/iapmesh/cluster/fleet/traffic"
	"github.com/iapmesh/iapmesh/node/proxy/assertion"
	"github.com/iapmesh/iapmesh/node/proxy/gate"
	"github.com/iapmesh/iapmesh/node/proxy/internal/shed"
	"github.com/iapmesh/iapmesh/node/proxy/upstream"
	"github.com/iapmesh/iapmesh/node/resource"
	"github.com/iapmesh/iapmesh/node/resource/target"
	"github.com/iapmesh/iapmesh/node/signin/session"
	"github.com/iapmesh/iapmesh/node/state"
)

// exchange holds the state of one HTTP request as it passes through the proxy.
type exchange struct {
	p       *Proxy
	w       writer
	in      *http.Request
	body    bodyState
	ctx     context.Context // canceled when the client disconnects or the permit, if any, ends
	started time.Time

	req      gate.Request // the request as seen by policies and audit records
	plan     *plan        // the plan for req.View
	route    *routePlan   // the plan for req.Route
	protocol protocol     // the route's protocol; never nil
	source   source
	ingress  ingress // the kind of ingress that sent this authorization check, if any
	sender   sender  // the node that relayed the request, if any

	serverGroup *upstream.Group // replaces the route's group if the route is a fleet
	localOnly   bool            // the request must not be relayed to another region

	program   *session.Credential // the credential that carried the session; nil for a cookie
	invalid   error               // why the presented token was rejected
	unchecked error               // why the renewal could neither confirm nor reject the sign-in
	renewal   *session.Renewal    // the token's renewal; nil if unnecessary or impossible

	quota  *gate.Quota  // nil for plain HTTP, or before the request reaches the gate
	permit *gate.Permit // nil unless the request was allowed
	denial *gate.Denial // nil unless the request was denied
	// unknownAddress is set if the request was denied, but might be allowed if the client's address were known.
	unknownAddress bool

	slot shed.Slot // held while the request waits for its upstream
	hops string    // the value of headerHops for the upstream

	assertion  assertion.Assertion
	secrets    []header           // secret headers for the application
	upstream   *upstream.Upstream // the upstream that was selected or that responded
	pinned     *upstream.Group    // if set, a group with only that upstream, which prevents failover
	unpinned   *answer            // the response if the pinned upstream is unreachable; set together with pinned
	affinityID string             // ID of the upstream in the browser's affinity cookie
	handedOver bool               // an upstream may have received the request
	// sent is true once the upstream has responded. The upstream counts the request as active until done is
	// called.
	sent     bool
	accepted *http.Response // the application's response that accepts a WebSocket

	// outcome holds only the receipt and the reason. The response writer tracks the other fields.
	outcome gate.Outcome
	refusal string // the answer's code, if this node refused the request

	loginResult traffic.Result // Served unless a gateway on this node refused or failed the login
	span        trace.Span     // nil if tracing is off or the sender is not known yet
}

// serve runs the request through each processing step. A step that stops the request also writes the
// response.
func (x *exchange) serve() {
	originForm(x.in)

	var old error
	if x.p.cfg.OldView != nil {
		old = x.p.cfg.OldView() // call first, so that the view loaded below is at least as new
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
	case x.isAuthCheckAt(askPath):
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

	if x.in.Method == http.MethodOptions && x.in.RequestURI == "*" && !x.isAuthCheck() { // a server-wide ping
		x.mark(x.w.Header())
		x.w.WriteHeader(http.StatusOK)
		return
	}
	if !target.ServesMethod(x.in.Method) || x.in.RequestURI == "*" {
		x.refuse(badMethod)
		return
	}

	if x.req.Path, err = target.Parse(x.in.RequestURI); err != nil {
		x.refusePath(badRequest.because(err))
		return
	}
	if x.req.MovesTo, err = destinationOf(x.in, x.req.Host); err != nil {
		x.refusePath(badRequest.because(err))
		return
	}

	if !x.plan.knows(x.req.Host) {
		x.refuse(x.hostNotServed())
		return
	}

	if target.Reserved(x.req.View.Config, x.req.Host, x.req.Path.Clean) {
		// Requests for reserved paths must reach this node directly.
		if x.isAuthCheck() || x.req.Caller.Via != nil && !isForNode(x.req.Path.Clean) {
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

	if x.req.Host == x.plan.device { // even if a route's wildcard matches the host
		x.refuse(notForDevices)
		return
	}

	if !x.findRoute() || x.answerPreflight() {
		return
	}

	x.protocol, err = x.route.kind.begin(x)
	if err != nil {
		x.refusePath(badRequest.because(err))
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

// setView sets the view and the fields that depend only on the view.
func (x *exchange) setView(view *state.View) {
	x.req.View, x.plan = view, x.p.planFor(view)
	x.setSource(x.plan.trusted)
}

func (x *exchange) setSource(trusted []netip.Prefix) {
	x.source = sourceOf(x.in, trusted)
	x.req.Caller.Source, x.req.Caller.Forwarding = x.source.client, x.source.forwarding
}

func (x *exchange) setRoute(r *resource.Route) { x.req.Route, x.route = r, x.plan.routes[r] }

// findRoute sets the route and its upstream. If it returns false, it has refused the request.
func (x *exchange) findRoute() bool {
	r, err := x.p.gate.Match(x.req.View, &x.req)
	x.setRoute(r)
	switch {
	case err == nil && x.pick():
		return true
	case err == nil:
		x.refuse(notFound)
	case errors.Is(err, gate.ErrNoRoute):
		x.refusePath(x.noRoute())
	case errors.Is(err, gate.ErrNotServed) && x.req.View.Keyring.Unconfirmed() != nil:
		x.refuse(restored) // the restore quarantined this node, and no other node would serve either
	case errors.Is(err, gate.ErrNotServed):
		x.refuse(notHere)
	default:
		x.refusePath(badRequest.because(err))
	}
	return false
}

// pick selects the upstream, which is either the ingress that sent the check or one of the route's upstreams.
// It returns false for a direct request to a route that only an ingress forwards, and for a check on a route
// that no ingress may forward.
func (x *exchange) pick() bool {
	switch {
	case x.isAuthCheck() && !x.route.kind.ingress:
		return false
	case x.req.Route.AnswersItself():
		// The proxy itself must respond on this route, so refuse a check: the ingress would forward the request
		// instead.
		return !x.isAuthCheck()
	case x.isAuthCheck():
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
