package login

import (
	"context"
	"net/http"
	"slices"
	"time"

	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node/signin/offline"
	"github.com/iapmesh/iapmesh/node/signin/session"
	"github.com/iapmesh/iapmesh/node/signin/signins"
	"github.com/iapmesh/iapmesh/node/state"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// If the leader does not respond, a proxy renews a session from the client's last token
// (docs/decisions/0099).
//
// Once a session key is revoked, no earlier confirmation of a sign-in is trusted for such a renewal, because
// other proxies may have renewed a session that was forged with that key.

const (
	// slowLeaderAfter is how long a renewal waits for the leader if it could also proceed offline.
	slowLeaderAfter = 2 * time.Second
	// absentLeaderAfter replaces slowLeaderAfter if the last call got no response and the leader has been
	// silent for longer than freshView.
	absentLeaderAfter = 250 * time.Millisecond
	freshView         = 3 * time.Second
)

var errUndelivered = fault.New(fault.Unavailable, "the sign-in has not reached the leader yet")

// evidence is the proof of a sign-in that a client presents in addition to the renewal secret.
type evidence struct {
	session *session.Session // nil if there is no evidence
	valid   bool             // the session is from a token that is valid on this host
	proven  bool             // the token is bound to the client's renewal secret
}

// cookieEvidence returns the evidence in a browser's cookies. have is the browser's valid session, or nil.
func (l *Login) cookieEvidence(
	r *http.Request, view *state.View, key renewalID, have *session.Session,
) evidence {
	if have != nil {
		return evidence{session: have, valid: true, proven: have.Binding.Matches(key.secret)}
	}

	s := l.renewableSession(view, session.ReadCookie(r), key.id)
	if s == nil || s.Host != key.host || !s.Binding.Matches(key.secret) {
		return evidence{}
	}
	return evidence{session: s, proven: true}
}

// statementEvidence returns the evidence in the form that the CLI has posted.
func (v *visit) statementEvidence(key renewalID) evidence {
	s := v.renewableSession(v.View, v.Form(offline.ParamStatement), key.id)
	if s == nil || !s.Binding.Verify(key.host, key.secret, v.Form(offline.ParamSignature)) {
		return evidence{}
	}
	return evidence{session: s, proven: true}
}

// renewableSession returns a token's session if it has the given ID and was signed by a node that this node
// may trust, and otherwise nil.
func (l *Login) renewableSession(view *state.View, token, id string) *session.Session {
	s, err := session.Renewable(view, token, l.cfg.Now())
	if err != nil || s.ID != id || l.fromOtherPrivateNode(view, s) || !l.env.CoversRoutes(view, s.MintingNode) {
		return nil
	}
	return s
}

// fromOtherPrivateNode reports whether another private node minted the session. Renewing such a session here
// would make it valid for more routes.
func (l *Login) fromOtherPrivateNode(view *state.View, s *session.Session) bool {
	return s.MintingNode != l.cfg.Node && view.Keyring.IsPrivate(s.MintingNode)
}

// mayRenewOffline reports whether the evidence is sufficient to issue a new token without the leader. The
// caller must also check maySkipCheck. Revocations are checked later, when the token is minted.
func (l *Login) mayRenewOffline(view *state.View, host string, e evidence) bool {
	s, now := e.session, l.cfg.Now()
	if s == nil || view.Config.Settings == nil {
		return false
	}
	if e.valid && !s.Expires.Before(now.Add(session.UncheckedLife)) { // a new token would not last longer
		return false
	}

	if l.fromOtherPrivateNode(view, s) || offline.StatusOf(view, s.ID, s.CheckedAt) != offline.Current {
		return false
	}
	for n := range view.RevokedAfter(s.Minted, s.SignedInAt) {
		if view.SpeaksFor(n, host) { // the revoked proxy may have seen the renewal secret
			return false
		}
	}
	return e.valid || e.proven && l.mayResume(view, s)
}

// mayResume checks the additional conditions for renewing offline when the client has no valid token.
func (l *Login) mayResume(view *state.View, s *session.Session) bool {
	provider, now := s.Identity.Provider(), l.cfg.Now()
	times := view.Config.SessionTimesOf(provider)
	return view.Problem == nil && view.Config.Providers[provider] != nil && offline.Tracked(view, s.Binding) &&
		*times.Offline > 0 && now.Before(offline.Deadline(times, s.SignedInAt, s.CheckedAt))
}

// offlineGrant returns the grant that continues a session without the leader. It keeps the time of the last
// confirmation, so that a chain of offline renewals cannot extend the deadline.
func offlineGrant(key renewalID, e evidence) session.Grant {
	g := grantOf(e.session)
	if e.proven {
		g.Binding = g.Binding.ForSecret(key.secret)
	}
	g.Binding.Provisional = true
	return g
}

func grantOf(s *session.Session) session.Grant {
	return session.Grant{ID: s.ID, Identity: s.Identity, Minted: s.Minted, Open: s.Open, Binding: s.Binding,
		SignedInAt: s.SignedInAt, CheckedAt: s.CheckedAt, Unchecked: true}
}

// leaderTimeout returns how long a renewal waits for the leader. Clients cannot shorten the timeout by
// flooding the leader or the provider with renewals, because that does not make the view stale.
func (l *Login) leaderTimeout(view *state.View, host string, e evidence) time.Duration {
	age, known := l.cfg.LeaderSilence()
	switch {
	case e.session != nil && l.renewals.unanswered.Load() && (!known || age > freshView):
		return absentLeaderAfter
	case l.mayRenewOffline(view, host, e) && !l.overdue(view, e):
		return slowLeaderAfter
	}
	return renewFor
}

// mayBeUndelivered reports whether a sign-in that the leader has refused could be waiting in another proxy's
// outbox. Tokens signed with a rotated key do not qualify, because a stolen old key must be useless while
// there is a leader.
func (l *Login) mayBeUndelivered(view *state.View, e evidence) bool {
	if l.cfg.RenewUndelivered == nil || !e.proven {
		return false
	}

	s := e.session
	if s.Binding.NoRefreshToken && l.overdue(view, e) {
		return false
	}

	key := view.Keyring.SigningKeys[s.KID]
	return key != nil && key.Verifies() && s.CheckedAt.Equal(s.SignedInAt) && l.mayResume(view, s) &&
		s.CheckedAt.Sub(s.IssuedAt) <= keyring.Skew && !signerRevokedSince(view, s.SignedInAt.Add(-2*keyring.Skew))
}

// signerRevokedSince reports whether any proxy or session key was revoked after since. An attacker who had
// compromised it could have forged a sign-in with any revision, and had another proxy sign a token for it.
func signerRevokedSince(view *state.View, since time.Time) bool {
	for _, k := range view.Keyring.SigningKeys {
		if k.Kind == keyring.SigningSession && k.State == keyring.SigningRevoked && k.StateSince.After(since) {
			return true
		}
	}
	return slices.ContainsFunc(view.Keyring.DistrustedNodes(), func(n *keyring.Node) bool {
		return n.HasRole(keyring.RoleProxy) && n.StateSince.After(since)
	})
}

// askAboutUndelivered asks the leader to renew a sign-in that may still be in an outbox. It returns
// errUndelivered if the leader has neither received nor ended the sign-in. If the leader does not respond, it
// returns the error passed as unanswered.
func (l *Login) askAboutUndelivered(
	ctx context.Context, key renewalID, s *session.Session, unanswered error,
) (*iapmeshv1.RenewSessionResponse, error) {
	ctx, cancel := context.WithTimeout(ctx, slowLeaderAfter)
	defer cancel()

	resp, err := l.cfg.RenewUndelivered(ctx, &iapmeshv1.RenewSessionRequest{
		SessionId: key.id, Host: key.host, Secret: key.secret,
		Undelivered: &iapmeshv1.SignIn{Identity: signins.IdentityProto(s.Identity),
			Revision: state.RevisionProto(s.Minted), CheckedAt: state.Stamp(s.CheckedAt)},
	})
	switch {
	case fault.Is(err, fault.Unauthenticated):
		return nil, err
	case err != nil:
		return nil, unanswered
	case resp.Undelivered:
		return nil, errUndelivered
	}
	return resp, nil
}
