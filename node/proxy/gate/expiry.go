package gate

import (
	"context"
	"errors"
	"sort"
	"time"

	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/node/signin/session"
	"github.com/iapmesh/iapmesh/node/state"
)

const (
	warnBefore = 5 * time.Minute
	// expiryCheckEvery is the polling interval for expiring access. A timer would not work, because the node's
	// clock can jump, and any new view or renewal can change the expiry.
	expiryCheckEvery = time.Second
)

// ExpiryCause is what ends a request's access.
type ExpiryCause int

// The possible values of ExpiryCause.
const (
	MembershipEnds ExpiryCause = iota // a temporary group's membership expires
	RuleEnds                          // a rule depends on the time, such as with until or hours
	SignInEnds                        // the user's sign-in cannot be renewed any further
	TokenEnds                         // the client sent a token without the means to renew it
	RenewalFails                      // the sign-in ends unless a failing renewal succeeds in time
)

// Expiry describes when and why a request's access will end. If a token expires, the request continues for up
// to keyring.Skew after At, so Left can be negative.
type Expiry struct {
	Cause ExpiryCause
	Group string // for MembershipEnds, the group's name without the prefix
	At    time.Time
	Left  time.Duration
}

// WarnOfExpiry calls warn when the request's access will end within five minutes. It warns once per expiry
// time, and so warns again after an extension. It returns when ctx is done or access ends.
func (p *Permit) WarnOfExpiry(ctx context.Context, warn func(Expiry)) {
	tick := time.NewTicker(expiryCheckEvery)
	defer tick.Stop()
	var warned time.Time
	for {
		if e, expiring := p.expiry(); expiring && !e.At.Equal(warned) {
			warned = e.At
			warn(e)
		}
		select {
		case <-tick.C:
		case <-ctx.Done():
			return
		case <-p.ctx.Done():
			return
		}
	}
}

// expiry returns the first expiry within warnBefore that ends the request.
func (p *Permit) expiry() (_ Expiry, expiring bool) {
	view, now := p.gate.cfg.View(), p.gate.cfg.Now()
	e, expiring := p.decisionExpiry(view, now)
	if own, ends := p.sessionExpiry(view, now); ends && (!expiring || !e.At.Before(own.At)) {
		e, expiring = own, true
	}

	e.Left = e.At.Sub(now)
	return e, expiring && e.Left <= warnBefore
}

// decisionExpiry finds the time at which the policies start to deny the request, if they deny it after
// warnBefore.
func (p *Permit) decisionExpiry(view *state.View, now time.Time) (_ Expiry, expiring bool) {
	g, who := p.gate, p.Session()
	route := g.Rematch(view, p.request)
	if route == nil {
		return Expiry{}, false
	}

	denied := func(at time.Time) bool {
		v := g.decide(p.current(), p.asOpened(who, at), view, route, at)
		return v.err != nil && !errors.Is(v.err, ErrStale) || p.member.lost(v.held)
	}
	if !denied(now.Add(warnBefore)) || denied(now) {
		return Expiry{}, false
	}

	// Search whole seconds, so that each poll finds the same time.
	second := func(i int) time.Time { return now.Truncate(time.Second).Add(time.Duration(i+1) * time.Second) }
	at := second(sort.Search(int(warnBefore/time.Second), func(i int) bool { return denied(second(i)) }))

	if who != nil {
		for _, m := range view.Memberships(&who.Identity, at.Add(-time.Second)) {
			if end := state.Time(m.EndsAt); !end.After(at) {
				return Expiry{Cause: MembershipEnds, Group: m.Group, At: end}, true
			}
		}
	}
	return Expiry{Cause: RuleEnds, At: at}, true
}

// sessionExpiry returns when the caller's session ends, taking future renewals into account.
func (p *Permit) sessionExpiry(view *state.View, now time.Time) (_ Expiry, ends bool) {
	s := p.Session()
	switch {
	case s == nil || s.Expires.IsZero():
		return Expiry{}, false
	case isService(s) || !p.request.Protocol.CanRenew(s):
		return Expiry{Cause: TokenEnds, At: s.Expires}, true
	}

	last := renewalResult(p.lastRenewal.Load())
	limit := s.Limit(view)
	switch {
	case last == renewalRefused || !limit.After(s.Expires):
		return Expiry{Cause: SignInEnds, At: s.Expires}, true
	// A short token is always within warnBefore of its expiry, so give the next attempts time to succeed.
	case last == renewalFailed && s.Ending(now):
		return Expiry{Cause: RenewalFails, At: s.Expires}, true
	case s.Binding.Provisional && !s.OfflineLimit(view).After(s.Expires):
		return Expiry{Cause: RenewalFails, At: s.Expires}, true
	}
	return Expiry{Cause: SignInEnds, At: limit}, true
}

// renewalResult is the effect of an attempt to renew a session.
type renewalResult int32

const (
	renewalExtended renewalResult = iota
	renewalFailed                 // a later attempt may extend the session
	renewalRefused
)

// resultOf classifies an attempt to renew have. next is nil if the attempt yielded no usable session.
func resultOf(have, next *session.Session, err error) renewalResult {
	switch {
	case next != nil && next.Expires.After(have.Expires):
		return renewalExtended
	// ErrAnonymous means that the attempt was not made, for example because of a rate limit.
	case fault.Is(err, fault.Unauthenticated) && !errors.Is(err, ErrAnonymous):
		return renewalRefused
	}
	return renewalFailed
}
