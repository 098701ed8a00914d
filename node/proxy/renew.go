package proxy

import (
	"context"
	"errors"
	"net/http"
	"time"

	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/node/proxy/gate"
	"github.com/iapmesh/iapmesh/node/signin/offline"
	"github.com/iapmesh/iapmesh/node/signin/session"
	"github.com/iapmesh/iapmesh/node/signin/stalegroups"
)

// Timeouts for a request that waits for a new token. waitOver applies if the old token has expired, and
// waitEnding if it is about to expire.
const (
	waitOver   = 10 * time.Second // long enough to time out on the leader and then on the identity provider
	waitEnding = time.Second
)

// renew obtains a new token for a browser whose sign-in is still valid, if its token has expired or is past
// half of its lifetime, or if the route uses a stale group. The err argument is the reason why the request
// has no session, if it has none.
//
// A request with a valid token does not wait for the renewal, except in the last tenth of the token's
// lifetime. A user who must return to the identity provider is redirected there during a navigation, before
// the token expires.
func (x *exchange) renew(err error) error {
	if x.req.Caller.Foreign != nil || fault.Is(err, fault.Unavailable) || errors.Is(err, session.ErrRevoked) {
		return err
	}

	have, now := x.req.Caller.Session, x.p.cfg.Now()
	staleGroups := have != nil && stalegroups.AtRoute(x.req.View, &have.Identity, x.req.Route, now)
	if have != nil && !have.Due(now) && !staleGroups {
		return nil
	}

	x.renewal = x.p.cfg.SignIn.Renew(x.req.View, x.req.Host, x.in, have)
	if x.renewal == nil {
		return err
	}

	wait := waitOver
	if have != nil && (!staleGroups || x.accessIsProven()) {
		wait = 0
		if have.Ending(now) {
			wait = waitEnding
		}
	}

	ctx, cancel := context.WithTimeout(x.ctx, wait)
	defer cancel()
	token, _, renewErr := x.renewal.Wait(ctx)
	switch {
	case renewErr == nil:
		return x.verify(token)
	case have != nil && have.Due(now) && fault.Is(renewErr, fault.Unauthenticated) && x.signsInUnnoticed():
		x.req.Caller.Session = nil
		return renewErr
	case fault.Is(renewErr, fault.Unavailable), fault.Is(renewErr, fault.Exhausted):
		x.unchecked = renewErr // not refused here, because the route may need no session
	}
	return err
}

// refuseUnchecked responds to a request whose session could not be checked and that cannot be redirected to
// sign in. During a failover, the client should retry. In a longer outage, it must sign in again, which needs
// no leader.
func (x *exchange) refuseUnchecked() {
	if offline.MayBeFailover(x.p.cfg.LeaderSilence()) {
		x.refuse(renewalUnavailable.after(x.unchecked))
		return
	}
	x.refuse(signInDuringOutage.after(x.unchecked))
}

// accessIsProven reports whether the current session is known to be sufficient for the request. It returns
// false on a route with a gateway, where the decision depends on an account that is not known yet.
func (x *exchange) accessIsProven() bool {
	x.req.Protocol = x
	allowed, _ := x.p.gate.Preview(&x.req, x.req.Op)
	return allowed && x.req.Route.Gateway() == ""
}

// signsInUnnoticed reports whether the request can be redirected through sign-in and back without disrupting
// the user.
func (x *exchange) signsInUnnoticed() bool {
	r := x.req.Route
	return len(r.IdentityProviders) > 0 && !r.API && navigates(x.in)
}

// addRenewed adds the renewed token's cookie to a response, unless a shared cache may serve that response to
// other users.
func (x *exchange) addRenewed(h http.Header) {
	if x.renewal != nil && !isSharable(h) {
		x.renewal.WriteCookie(x.w.ResponseWriter, x.p.cfg.Now())
		if len(x.req.Route.FrameOrigins) > 0 {
			session.ForFrames(x.w.Header())
		}
	}
}

// Renew implements gate.Protocol.
func (x *exchange) Renew(ctx context.Context, have *session.Session) (*session.Session, error) {
	n := x.beginRenewal(have)
	if n == nil {
		return nil, gate.ErrAnonymous
	}
	_, s, err := n.Wait(ctx)
	return s, err
}

// beginRenewal starts renewing the session of a request in progress. It returns nil if the request must end
// when its token expires. That is the case for a stream unless the client presents a renewal secret, because
// a stolen token could otherwise keep a stream open for the whole sign-in.
func (x *exchange) beginRenewal(have *session.Session) *session.Renewal {
	renew := x.p.cfg.SignIn.Renew
	if x.route.kind.outlivesToken && !x.req.Stream && x.p.cfg.RenewOpen != nil {
		renew = x.p.cfg.RenewOpen
	}
	return renew(x.req.View, x.req.Host, x.withRenewal(), have)
}

// CanRenew implements gate.Protocol.
func (x *exchange) CanRenew(have *session.Session) bool {
	id, _ := session.ReadRenewal(x.withRenewal())
	return id == have.ID
}

// withRenewal returns the request, with the client's renewal secret as a cookie if the client has sent one.
func (x *exchange) withRenewal() *http.Request {
	if own, ok := x.protocol.(ownCredential); ok {
		return own.withRenewal(x.in)
	}
	return x.in
}
