package gate

import (
	"context"
	"errors"
	"sync/atomic"
	"time"

	"github.com/iapmesh/iapmesh/internal/diag"
	"github.com/iapmesh/iapmesh/node/service"
	"github.com/iapmesh/iapmesh/node/session"
	"github.com/iapmesh/iapmesh/node/state"
	"github.com/iapmesh/iapmesh/policy"
)

// Permit is the access that Admit has granted to one request. Call Close when the request is over.
type Permit struct {
	trail
	ctx     lazyContext
	place   place
	renewed atomic.Pointer[session.Session] // nil: the session of the request still counts

	asked      atomic.Bool             // Authorize was called
	authorized atomic.Pointer[Request] // by Authorize; nil: it has allowed none

	member   *member // nil: the caller was in no temporary group
	admitted time.Time

	connection *connection // nil: the request is none
}

// open has access checked from now on, and bounds how long the record of the decision is held.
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

// catchUp has the permit checked if there is a newer view than the one that granted it.
func (p *Permit) catchUp() {
	if p.gate.cfg.View() != p.request.View {
		p.ctx.watch()
	}
}

// Context ends when access ends, and when the context of Admit does. Its Done method makes a short request
// cost more, and so does each context with a cancel function that is derived from it.
func (p *Permit) Context() context.Context { return &p.ctx }

// Err says why access has ended, or that the node stops. It is nil while access lasts, and if the caller has
// left.
func (p *Permit) Err() error { return endedBy(p.ctx.current()) }

func endedBy(ctx context.Context) error {
	if cause := context.Cause(ctx); cause != nil && !errors.Is(cause, context.Canceled) {
		return cause
	}
	return nil
}

// Session is whose request it is by now; nil: nobody's.
func (p *Permit) Session() *session.Session {
	if s := p.renewed.Load(); s != nil {
		return s
	}
	return p.request.Caller.Session
}

// Sync returns nil when the response may begin: the decision is on disk, and access has not ended. Otherwise
// it returns ErrNotRecorded, or Err. If the request then ends as expected, it has only this one record.
// On a route with after_answer, the record of a request that is no stream only has its place in the log.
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

// Allows reports whether the same request would be allowed with another operation, by the newest view, at
// once or after a step-up. It records nothing: it is for lists of what the caller may use, and must not admit
// anything.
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

// Abandon ends the context, because the caller has left.
func (p *Permit) Abandon() { p.ctx.close() }

// Close ends the context, and records how the request has ended. If access ended before, that is the reason.
func (p *Permit) Close(o Outcome) {
	if cause := p.Err(); cause != nil {
		o.Reason, o.cause = cause.Error(), causeOf(cause)
	} else if c := p.connection; c != nil && c.ended.Load() != nil { // the next node has ended it first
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

// redecide is asked by session.Live when the configuration or a membership has changed, and each minute.
func (p *Permit) redecide(view *state.View) error {
	p.updateIdleTimeout()
	return p.decideAs(p.Session(), view)
}

// decideAs says why this session may not make the request by another view; nil if it may.
func (p *Permit) decideAs(who *session.Session, view *state.View) error {
	route := p.gate.Rematch(view, p.request)
	if route == nil {
		return session.ErrRouteGone
	}
	now := p.gate.cfg.Now()
	v := p.gate.decide(p.current(), p.asOpened(who, now), view, route, now)
	if v.needsGroups(p.request.Host, who, view, route, now) {
		return ErrStaleGroups
	}
	if v.err != nil && !errors.Is(v.err, ErrStale) || p.member.lost(v.held) {
		return ErrDenied
	}
	return v.err
}

// renew is asked by session.Live while the user's token is past the middle of its life.
func (p *Permit) renew(ctx context.Context) (*session.Session, error) {
	s, err := p.request.Protocol.Renew(ctx, p.Session())
	if s == nil {
		return nil, err
	}
	// The provider may only have left out a group. That is no refusal: access lasts as long as the old token.
	if s.Open.Only && p.decideAs(s, p.gate.cfg.View()) != nil {
		return nil, err
	}
	p.renewed.Store(s) // also if the browser must see the provider for a token: a connection cannot
	return s, nil
}

// recheckService says whether the call of a service may go on by another view.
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
