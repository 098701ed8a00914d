package proxy

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"log/slog"
	"time"

	"github.com/iapmesh/iapmesh/audit"
	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/node/proxy/assertion"
	"github.com/iapmesh/iapmesh/node/proxy/gate"
	"github.com/iapmesh/iapmesh/node/resource"
)

// proceed asks the gate for an access decision, and serves the request if it is allowed.
func (x *exchange) proceed() {
	defer x.releaseSlot()
	detach, ok := x.admit()
	if !ok || !x.prepare() {
		return
	}
	switch {
	case x.req.Forwarded:
		x.forward(detach)
	case x.isAuthCheck():
		x.pass()
	default:
		x.answerItself()
	}
}

// admit obtains a permit from the gate, or refuses the request. A WebSocket's context is canceled with the
// client's request until detach is called. After that, it is canceled when the server stops.
func (x *exchange) admit() (detach func() bool, ok bool) {
	if !x.openQuota() {
		return nil, false
	}

	r := &x.req
	r.Stream = r.Stream || x.upgrades() || streams(x.in)
	x.protocol.read(x)
	r.TraceID, r.Protocol = x.traceID(), x
	r.Forwarded = !x.isAuthCheck() && !x.answersItself()
	r.Stream = r.Stream && r.Forwarded
	if r.Forwarded && !x.acquireSlot() {
		return nil, false
	}

	client, socket := x.ctx, r.Stream && x.upgrades()
	if socket {
		x.ctx = serverOf(client)
		x.in = x.in.WithContext(x.ctx)
	}
	permit, err := x.p.gate.Admit(x.ctx, r)
	if err != nil {
		x.releaseSlot() // a refused client must not hold a slot by reading slowly
		x.notAdmitted(err)
		return nil, false
	}

	x.permit, x.ctx = permit, permit.Context()
	if r.Stream {
		x.p.metrics.streams.Inc()
	}
	if socket {
		detach = context.AfterFunc(client, permit.Abandon)
	}
	return detach, true
}

// notAdmitted writes the response for an error that the gate returned.
func (x *exchange) notAdmitted(err error) {
	own, _ := errors.AsType[*refusal](err)
	rateErr, _ := errors.AsType[*gate.RateError](err)
	switch {
	case errors.Is(err, gate.ErrAnonymous) && x.cameBack():
		x.refuse(loopDetected)
	case errors.Is(err, gate.ErrUnknownAddress):
		x.refuseAnonymous(err)
	case errors.Is(err, gate.ErrEveryoneDenied) && len(x.req.Route.IdentityProviders) == 0:
		x.refuse(denied.after(err)) // there is no sign-in, and a service's token would not help
	case errors.Is(err, gate.ErrAnonymous):
		x.askToSignIn()
	case rateErr != nil:
		x.denial, _ = errors.AsType[*gate.Denial](err)
		x.refuseRate(rateErr)
	case !errors.As(err, &x.denial):
		x.logger().Warn("cannot write the audit record of an access decision; refusing the request", "error", err)
		a := notRecorded
		a.hidesDenial = errors.Is(err, gate.ErrDenialNotRecorded)
		if x.req.Caller.Session == nil { // only the share for anonymous requests may be used up
			a.own = ownOnRoute
		}
		x.refuse(a)
	case errors.Is(err, gate.ErrStaleGroups) && x.program != nil:
		x.invalid = err
		x.refuse(x.forProgram(tokenInvalid).after(err))
	case errors.Is(err, gate.ErrStaleGroups):
		x.invalid = err
		x.askToSignIn()
	case errors.Is(err, gate.ErrStale):
		x.refuse(stale)
	case errors.Is(err, gate.ErrOtherSpelling):
		x.refuse(otherSpelling)
	case errors.Is(err, gate.ErrNoServer):
		x.refuse(noSuchServer)
	case errors.Is(err, gate.ErrOtherProvider):
		x.refuse(otherProvider)
	case errors.Is(err, gate.ErrNoUsername):
		x.refuse(x.withoutUsername())
	case errors.Is(err, gate.ErrCrossOrigin):
		x.refuse(otherPage)
	case own != nil:
		x.refuse(own.answer)
	default:
		x.unknownAddress = x.denial.UnknownAddress
		x.refuse(denied)
	}
}

// Check implements gate.Protocol.
func (x *exchange) Check(route *resource.Route) error {
	if !sameProtocol(route, x.req.Route) {
		return errOtherProtocol
	}
	if from := x.refusedPage(route); from != "" {
		return fmt.Errorf("%w: %.200q", gate.ErrCrossOrigin, from)
	}
	if name := x.unremovableImpersonation(); name != "" {
		return fault.New(fault.Denied, "the client sent the header %.100q, which the ingress may not remove", name)
	}
	if err := x.checkGateway(route); err != nil {
		return err
	}
	return x.protocol.check(x)
}

// prepare obtains the assertion and the secrets that the application receives with the request. If it returns
// false, it has refused the request.
func (x *exchange) prepare() bool {
	if x.req.Caller.Via == nil && x.localOnly && x.upstream != nil && x.upstream.IsNode() {
		x.refuse(otherRegion)
		return false
	}

	if s := x.req.Caller.Session; s != nil && !x.isTunnel() {
		var err error
		who := assertion.Subject{Session: s.ID}
		who.Identity, who.Until = x.permit.Identity()
		if x.assertion, err = x.p.cfg.Issuer.For(x.req.View, who, x.req.Route, x.req.Host); err != nil {
			x.logger().Warn("cannot sign the identity assertion for the application; refusing the request",
				"error", err)
			x.refuse(cannotAssert.after(err))
			return false
		}
	}

	if !x.isAuthCheck() && !x.goesToNode() {
		if err := x.openSecrets(); err != nil {
			x.logger().Warn("cannot set a header for the application", "error", err)
			x.refuse(noSecret.after(err))
			return false
		}
	}

	if x.impersonatesNobody() {
		x.refuse(denied.after(errNobodyToImpersonate))
		return false
	}

	if p, ok := x.protocol.(releaser); ok {
		if err := p.release(x); err != nil {
			x.unanswered(err)
			return false
		}
	}
	return true
}

func (x *exchange) logger() *slog.Logger {
	return x.p.cfg.Logger.With("route", x.req.Route.Name, "request_id", x.req.ID)
}

// outcomeAt returns the outcome of the request, assuming that it finishes at now with the given status and
// number of bytes sent.
func (x *exchange) outcomeAt(now time.Time, status int, sent int64) gate.Outcome {
	o := x.outcome
	o.Status, o.BytesIn, o.BytesOut, o.Duration = status, x.w.received.Load(), sent, now.Sub(x.started)
	if x.upstream != nil && x.upstream.Name != x.req.Upstream {
		o.Upstream = x.upstream.Name
	}
	return o
}

// statusClientGone is the status recorded when the client disconnects before the response starts.
const statusClientGone = 499

// done finishes the exchange. It updates the metrics and reports the outcome to the gate.
func (x *exchange) done() {
	x.w.release()
	x.protocol.close(x)
	if x.quota != nil {
		x.quota.Close()
	}
	if x.sent {
		x.upstream.Done()
	}

	now := x.p.cfg.Now()
	o := x.outcomeAt(now, cmp.Or(x.w.status, statusClientGone), x.w.bytes.Load())
	x.p.metrics.done(x, o.Status, o.Duration)
	x.countTraffic(now, o.Status)
	x.endSpan(now)

	switch {
	case x.permit != nil:
		x.permit.Close(o)
	case x.denial != nil:
		x.denial.Close(o)
	}
}

// decision returns the access decision as it is labeled in metrics and spans.
func (x *exchange) decision() string {
	switch {
	case x.permit != nil:
		return audit.Allow
	case x.denial != nil, x.refusal == rateLimited.code:
		return audit.Deny
	}
	return "none"
}
