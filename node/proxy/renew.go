package proxy

import (
	"context"
	"errors"
	"net/http"
	"time"

	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/node/internal/gate"
	"github.com/iapmesh/iapmesh/node/internal/offline"
	"github.com/iapmesh/iapmesh/node/internal/stalegroups"
	"github.com/iapmesh/iapmesh/node/session"
)

// How long a request waits for a new token: where the old one is over, and where it is nearly so.
const (
	waitOver   = 10 * time.Second // enough to give up on the leader, and then on the identity provider
	waitEnding = time.Second
)

// renew gets the browser a new token where its own is over or past the middle of its life, and its sign-in
// lasts. err is why there is no session now, if that is so. A request whose token still counts waits for
// none, but for the last tenth of its life. Whoever has to see the identity provider again is sent there
// while they follow links, before the token ends. A token is also renewed if the route uses a stale group.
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
		if wait = 0; have.Ending(now) {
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

// refuseUnchecked answers a request that cannot be sent to sign in, and whose session could not be checked.
// Retrying helps during a failover. In a longer outage only a new sign-in does, which needs no leader.
func (x *exchange) refuseUnchecked() {
	if offline.MayBeFailover(x.p.cfg.Age()) {
		x.refuse(renewalUnavailable.after(x.unchecked))
		return
	}
	x.refuse(signInDuringOutage.after(x.unchecked))
}

// accessIsProven reports whether the current session suffices for the request. A gateway cannot tell before
// it has learned the account.
func (x *exchange) accessIsProven() bool {
	x.req.Protocol = x
	allowed, _ := x.p.gate.Preview(&x.req, x.req.Op)
	return allowed && x.req.Route.Gateway() == ""
}

// signsInUnnoticed reports whether the request can go through sign-in and come back as if nothing had
// happened.
func (x *exchange) signsInUnnoticed() bool {
	r := x.req.Route
	return len(r.IdentityProviders) > 0 && !r.API && navigates(x.in)
}

// addRenewed puts the new token on an answer, unless a shared cache may keep it for others.
func (x *exchange) addRenewed(h http.Header) {
	if x.renewal != nil && !isForAll(h) {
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

// beginRenewal returns nil if the open request must end with its token. A stream does unless its client
// shows a renewal secret: otherwise a stolen token would open one for the whole sign-in.
func (x *exchange) beginRenewal(have *session.Session) *session.Renewal {
	in, renew := x.in, x.p.cfg.SignIn.Renew
	if own, ok := x.protocol.(ownCredential); ok {
		in = own.withRenewal(in)
	}
	if x.route.kind.outlivesToken && !x.req.Stream && x.p.cfg.RenewOpen != nil {
		renew = x.p.cfg.RenewOpen
	}
	return renew(x.req.View, x.req.Host, in, have)
}
