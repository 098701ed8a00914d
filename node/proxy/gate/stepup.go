package gate

import (
	"errors"
	"time"

	"github.com/iapmesh/iapmesh/internal/identity"
	"github.com/iapmesh/iapmesh/node/resource"
	"github.com/iapmesh/iapmesh/node/signin/session"
	"github.com/iapmesh/iapmesh/node/state"
)

// stepUps returns the step-up sign-ins that would allow a denied request. See decide for assumed.
func (g *Gate) stepUps(
	r *Request, who *session.Session, view *state.View, route *resource.Route, now time.Time, assumed ...string,
) []identity.StepUp {
	if who == nil {
		return nil
	}
	return view.Config.StepUps(route, who.Identity, now, func(after identity.Identity) bool {
		next := *who
		next.Identity = after
		return g.decide(r, &next, view, route, now, assumed...).err == nil
	})
}

// withinReach reports whether a request is allowed, either immediately or after a step-up.
func (g *Gate) withinReach(
	r *Request, who *session.Session, view *state.View, route *resource.Route, now time.Time, assumed ...string,
) bool {
	err := g.decide(r, who, view, route, now, assumed...).err
	return err == nil || errors.Is(err, ErrDenied) && len(g.stepUps(r, who, view, route, now, assumed...)) > 0
}

// asOpened returns the session to use when reevaluating an open request. The authentication age is frozen at
// the time of admission, because an open connection cannot be prompted for MFA. A renewal also cannot add a
// device that the caller did not have at admission.
func (p *Permit) asOpened(who *session.Session, now time.Time) *session.Session {
	first := p.request.Caller.Session
	if who == nil || first == nil {
		return who
	}
	seen := *who
	if at := first.Identity.AuthTime; !at.IsZero() && !who.Identity.AuthTime.Before(at) {
		seen.Identity.AuthTime = at.Add(now.Sub(p.admitted))
	}
	if first.Identity.Device == nil {
		seen.Identity.Device = nil
	}
	return &seen
}
