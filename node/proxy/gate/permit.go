package gate

import (
	"context"
	"errors"
	"sync/atomic"
	"time"

	"github.com/iapmesh/iapmesh/internal/diag"
	"github.com/iapmesh/iapmesh/node/signin/service"
	"github.com/iapmesh/iapmesh/node/signin/session"
	"github.com/iapmesh/iapmesh/node/state"
	"github.com/iapmesh/iapmesh/policy"
)

// Permit is the access that Admit has granted to one request. Call Close when the request is over.
type Permit struct {
	trail
	ctx     lazyContext
	place   listNode
	renewed atomic.Pointer[session.Session] // nil until the request's session is renewed

	lastRenewal atomic.Int32 // the renewalResult of the last attempt to renew the session

	asked      atomic.Bool             // Authorize was called
	authorized atomic.Pointer[Request] // the request that Authorize has allowed, or nil

	member   *member // nil if the caller was in no temporary group
	admitted time.Time

	connection *connection // nil unless the request is a connection
}

// open starts monitoring the permit's access, and limits how long the decision's record is held back.
func (p *Permit) open(ctx context.Context) {
	if protocolOf(p.request) != "" {
		ctx = p.beginConnection(ctx)
		defer p.gate.connections.add(p)
	}
	p.forwarded, p.ctx.permit, p.ctx.parent = p.request.Forwarded, p, ctx
	p.gate.young.add(p)
	if p.request.Stream {
		p.ctx.watch()
	}
	p.catchUp()
}

// catchUp starts watching the permit if there is a newer view than the one that granted it.
func (p *Permit) catchUp() {
	if p.gate.cfg.View() != p.request.View {
		p.ctx.watch()
	}
}

// Context returns a context that is canceled when access ends or the context passed to Admit is done. Calling
// its Done method, or deriving a cancelable context from it, adds overhead to short requests.
func (p *Permit) Context() context.Context { return &p.ctx }

// Err returns the reason why access has ended, which may be that the node is shutting down. It returns nil
// while access lasts, and if the caller has disconnected.
func (p *Permit) Err() error { return endedBy(p.ctx.current()) }

func endedBy(ctx context.Context) error {
	if cause := context.Cause(ctx); cause != nil && !errors.Is(cause, context.Canceled) {
		return cause
	}
	return nil
}

// Session returns the caller's current session, or nil for an anonymous request.
func (p *Permit) Session() *session.Session {
	if s := p.renewed.Load(); s != nil {
		return s
	}
	return p.request.Caller.Session
}

// Sync returns nil when the response may start: the decision is on disk, and access has not ended. Otherwise
// it returns ErrNotRecorded or the result of Err. If the request then ends as expected, it needs no second
// record. On a route with after_answer, the record of a non-streaming request is only appended to the log,
// and may not be on disk yet.
func (p *Permit) Sync(expected Outcome) error {
	if expected != (Outcome{}) {
		p.expect(expected)
	}
	wait := p.gate.await
	if p.request.Route.AfterAnswer() && !p.request.Stream {
		wait = p.gate.awaitOverdue
	}
	if err := p.sync(wait); err != nil {
		return err
	}
	p.catchUp()
	return p.Err()
}

// Allows reports whether the newest view would allow the same request with another operation, either
// immediately or after a step-up. It records nothing, so it is only for listing what the caller may use, and
// must not be used to grant access.
func (p *Permit) Allows(op policy.Operation) bool {
	other, view := *p.request, p.gate.cfg.View()
	other.Op, other.Unless = op, policy.Operation{}
	route := p.gate.Rematch(view, &other)
	return route != nil && p.gate.withinReach(&other, p.Session(), view, route, p.gate.cfg.Now())
}

// AllowsNow is like Allows, but does not count access that the caller would only get by a step-up.
func (p *Permit) AllowsNow(op policy.Operation) bool {
	other, view := *p.request, p.gate.cfg.View()
	other.Op, other.Unless = op, policy.Operation{}
	route := p.gate.Rematch(view, &other)
	return route != nil && p.gate.decide(&other, p.Session(), view, route, p.gate.cfg.Now()).err == nil
}

// Abandon cancels the permit's context because the caller has disconnected.
func (p *Permit) Abandon() { p.ctx.close() }

// Close cancels the permit's context and records the request's outcome. If access ended earlier, its cause is
// recorded as the reason.
func (p *Permit) Close(o Outcome) {
	if cause := p.Err(); cause != nil {
		o.Reason, o.cause = cause.Error(), causeOf(cause)
	} else if c := p.connection; c != nil && c.ended.Load() != nil { // the next node ended the connection first
		o.Reason, o.cause = c.ended.Load().Error(), diag.CauseEndedByAdmin
	}
	o.Reason = p.connection.outcomeReason(o.Reason)
	p.gate.young.remove(p)
	p.ctx.close()
	p.trail.Close(o)
	if p.connection != nil {
		p.connection.stopIdleTimer()
		p.gate.connections.remove(p)
	}
}

// redecide reevaluates the request. session.Live calls it when the configuration or a membership has changed,
// and once a minute.
func (p *Permit) redecide(view *state.View) error {
	p.updateIdleTimeout()
	return p.decideAs(p.Session(), view)
}

// decideAs evaluates the request with another session and view. It returns nil if the request is still
// allowed.
func (p *Permit) decideAs(who *session.Session, view *state.View) error {
	route := p.gate.Rematch(view, p.request)
	if route == nil {
		return session.ErrRouteGone
	}
	now := p.gate.cfg.Now()
	asked := p.current()
	v := p.gate.decide(asked, p.asOpened(who, now), view, route, now)
	if v.needsGroups(p.request.Host, who, view, route, now) {
		return ErrStaleGroups
	}
	if v.err != nil && !errors.Is(v.err, ErrStale) || p.member.lost(v.held) {
		return ErrDenied
	}
	if v.err == nil && asked.Op.Account != "" { // policy IDs are positions, so they may have changed
		p.login.Store(&login{asked.Op.Account, v.Policies})
	}
	return v.err
}

// renew tries to renew the user's session. session.Live calls it once the token is past half its lifetime.
func (p *Permit) renew(ctx context.Context) (*session.Session, error) {
	have := p.Session()
	s, err := p.request.Protocol.Renew(ctx, have)
	// If the renewed session would be denied, the provider may merely have omitted a group. Ignore the renewal
	// instead of treating it as a refusal, so that access lasts as long as the old token.
	if s != nil && s.Open.Only && p.decideAs(s, p.gate.cfg.View()) != nil {
		s = nil
	}
	defer p.lastRenewal.Store(int32(resultOf(have, s, err))) // after the session that the result describes
	if s == nil {
		return nil, err
	}

	// Use the session even if it applies only to open connections. A browser would go back to the identity
	// provider for a new token, but an open connection cannot.
	p.renewed.Store(s)
	return s, nil
}

// recheckService returns an error if a service's call is no longer allowed in view.
func (p *Permit) recheckService(view *state.View) error {
	g, have := p.gate, p.Session()
	if have.Proof != nil {
		return g.cfg.Services.Holds(view, have)
	}
	call := g.Call(p.request, view.Config.Route(p.request.Route.Name))
	s, err := service.Recheck(view, g.cfg.Now(), call, have)
	if err == nil {
		p.renewed.Store(s) // its groups may have changed
	}
	return err
}
