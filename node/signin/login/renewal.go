package login

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"net/http"
	"sync"
	"sync/atomic"
	"time"

	"golang.org/x/sync/errgroup"

	"github.com/iapmesh/iapmesh/internal/clock"
	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/internal/identity"
	"github.com/iapmesh/iapmesh/internal/ratelimit"
	"github.com/iapmesh/iapmesh/node/signin/idpclient"
	"github.com/iapmesh/iapmesh/node/signin/offline"
	"github.com/iapmesh/iapmesh/node/signin/session"
	"github.com/iapmesh/iapmesh/node/signin/signins"
	"github.com/iapmesh/iapmesh/node/signin/stalegroups"
	"github.com/iapmesh/iapmesh/node/state"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// Tokens are short-lived, but sign-ins last much longer. A browser gets new tokens with its renewal cookie,
// which identifies a sign-in stored by the leader and proves that the browser owns it (docs/decisions/0033).
//
// If there is no refresh token, the browser is sent to the provider to recheck the sign-in. That request does
// not use prompt=none, which would only add a round trip when the user has to interact. Open connections
// continue meanwhile, because interrupting them would make users ask for a longer session.recheck everywhere.

const (
	renewFor       = 5 * time.Second
	renewedFor     = time.Minute      // how long a new token is cached for the browser's other requests
	renewAgain     = 30 * time.Second // retry delay after the leader did not respond
	renewAgainSoon = 5 * time.Second  // retry delay for a client that has no valid token
	maxRenewals    = 100_000
	pruneRenewal   = time.Minute

	// failoverWait limits the total time of a renewal that waits for a new leader. The CLI and Envoy time out
	// after 10s.
	failoverWait = 8 * time.Second
	// renewAgainInFailover matches the Retry-After that the proxy sends if there is still no leader after
	// failoverWait.
	renewAgainInFailover = time.Second

	// maxAnonymousRenewals limits clients without evidence of a sign-in, to leave room for clients that have
	// it.
	maxAnonymousRenewals = maxRenewals * 3 / 4
)

// leader is the part of the leader's MeshService that stores sign-ins, renews their sessions and ends them.
type leader interface {
	// EndSession ends a session in every region. token is the session's token, if the browser still has it.
	EndSession(ctx context.Context, sessionID, subject, token string) error
	KeepSignIn(ctx context.Context, in *iapmeshv1.SignIn) error
	RenewSession(ctx context.Context, sessionID, host, secret string) (*iapmeshv1.RenewSessionResponse, error)
	ServeProvider(ctx context.Context, req *iapmeshv1.ServeProviderRequest) (*iapmeshv1.ServeProviderResponse,
		error)
}

// storeSignIn queues the sign-in for the leader and sets the browser's renewal cookie. It does not wait for
// the leader, so users can sign in while there is none.
func (v *visit) storeSignIn(s *session.Session, found idpclient.Proof, browser string) error {
	in := &iapmeshv1.SignIn{
		SessionId: s.ID, RenewalKey: v.renewal, Identity: signins.IdentityProto(s.Identity),
		Revision: state.RevisionProto(s.Minted), SignedInAt: state.Stamp(s.SignedInAt),
		CheckedAt: state.Stamp(s.CheckedAt), RefreshToken: found.RefreshToken, ProviderSession: found.Session,
		ApiToken: found.APIToken, Browser: browser, AuthTimeSigned: !found.AuthTime.IsZero(),
	}
	if ip := v.cfg.ClientIP(v.HTTP, v.View); ip.IsValid() {
		in.SourceAddress = ip.String()
	}
	if err := v.cfg.Outbox.SignIn(v.HTTP.Context(), in); err != nil {
		return err
	}

	session.WriteRenewal(v.Writer, s.ID, v.renewal, time.Duration(v.Settings.Session.Max))
	return nil
}

// renewalFor returns the secret for another host's renewal cookie, and the binding for that host's token. The
// secret is derived from the key in the sign-in host's renewal cookie, and is empty if that cookie is
// missing.
func (v *visit) renewalFor(s *session.Session, host string) (secret string, bound offline.Binding) {
	key := v.renewal
	if id, own := session.ReadRenewal(v.HTTP); key == "" && id == s.ID {
		key = own
	}
	if key != "" {
		secret = signins.RenewalSecret(key, host)
	}

	if !s.Binding.Matches(key) { // otherwise an attacker could bind a stolen token to their own key
		return secret, offline.Binding{Provisional: s.Binding.Provisional}
	}
	return secret, s.Binding.ForSecret(secret)
}

// Run delivers the outbox to the leader and retries failing identity providers, until ctx is canceled.
func (l *Login) Run(ctx context.Context) error {
	defer l.renewals.calls.Wait()
	var workers errgroup.Group
	workers.Go(func() error { return l.cfg.Outbox.Run(ctx) })
	workers.Go(func() error { return l.retryProviders(ctx) })
	return workers.Wait()
}

// checkOutbox returns session.ErrRevoked for a session whose sign-out is waiting for the leader.
func (l *Login) checkOutbox(s *session.Session) error {
	if err := l.cfg.Outbox.Check(s); err != nil {
		return fmt.Errorf("%w: %w", session.ErrRevoked, err)
	}
	return nil
}

// mint issues a new token for an existing session, unless a sign-out for it is queued. Other proxies do not
// know of a queued sign-out yet, so they would accept the token.
func (l *Login) mint(view *state.View, g session.Grant) (string, *session.Session, error) {
	s := &session.Session{ID: g.ID, Identity: g.Identity, Consent: g.Consent, Open: g.Open}
	if err := l.checkOutbox(s); err != nil {
		return "", nil, err
	}
	return l.cfg.Minter.Mint(view, g)
}

// renewals tracks the pending and recent renewals of all clients, keyed by renewal cookie and host.
type renewals struct {
	calls      sync.WaitGroup
	unanswered atomic.Bool // the last call to the leader got no response

	mu     sync.Mutex
	of     map[renewalID]*renewal // guarded by mu
	pruned time.Time              // guarded by mu
}

type renewal struct {
	*session.Renewal
	until time.Time // when the entry expires; zero while in progress; guarded by renewals.mu
	kid   string    // ID of the key that signed the token, if any; guarded by renewals.mu
	// proofKey is the leader's offline.ProofKey for the sign-in. Read it only after the renewal has finished.
	proofKey []byte

	who *identity.Identity // nil without a session; guarded by renewals.mu
	// namedGroups is the digest of the groups that policies named when the renewal began. It is guarded by
	// renewals.mu.
	namedGroups string
}

// Renew starts a renewal, or returns the renewal that another request from this browser has already started.
// have is the session whose token is about to expire, or nil if it has expired. Renew returns nil if the
// browser has no renewal cookie.
func (l *Login) Renew(
	view *state.View, host string, r *http.Request, have *session.Session,
) *session.Renewal {
	id, secret := session.ReadRenewal(r)
	if id == "" || have != nil && have.ID != id {
		return nil
	}

	n, err := l.renewBy(r, view, host, id, secret, have)
	limitedByOutage := errors.Is(err, errRenewalLimit) && have == nil && l.renewals.unanswered.Load()
	// The sign-in may still be valid, so return a failed renewal instead of nil, which would start a new
	// sign-in.
	if limitedByOutage || fault.Is(err, fault.Unavailable) {
		n = session.NewRenewal()
		n.Finish("", nil, err)
	}
	return n // without a renewal, the browser signs in again
}

// RenewOpen is like Renew, but for an open call that was admitted with the session have and whose client has
// no renewal cookie. The renewal yields only a session, never a token.
func (l *Login) RenewOpen(
	view *state.View, host string, r *http.Request, have *session.Session,
) *session.Renewal {
	if l.cfg.RenewOpen == nil {
		return nil
	}
	n, err := l.beginRenewal(r, view, renewalID{host: host, id: have.ID, consent: have.Consent, open: true},
		evidence{session: have, valid: true})
	if err != nil {
		return nil // without a renewal, the call is closed
	}
	return n.Renewal
}

// renewalID identifies a renewal. Requests with the same renewalID share one renewal.
type renewalID struct {
	host, id, secret string
	consent          string // the consent ID of the open calls
	open             bool   // the renewal is for open calls, and has no secret
	// proven is evidence.proven. It is part of the ID so that a request without proof never shares the result
	// of a request with proof.
	proven bool
}

// errRenewalLimit is the error for an address from which too many renewals have failed.
var errRenewalLimit = fault.New(fault.Exhausted, "too many renewals from this address have failed")

// renewBy is like Renew, but takes the session ID and renewal secret as arguments.
func (l *Login) renewBy(
	r *http.Request, view *state.View, host, id, secret string, have *session.Session,
) (*session.Renewal, error) {
	key := renewalID{host: host, id: id, secret: secret}
	n, err := l.beginRenewal(r, view, key, l.cookieEvidence(r, view, key, have))
	if err != nil {
		return nil, err
	}
	return n.Renewal, nil
}

// admitRenewal rate-limits failed renewals, because anyone can send a bogus renewal cookie. A client with
// evidence of its sign-in has its own limit, which other clients at the same address cannot exhaust. finish
// is nil if the limit is reached.
func (l *Login) admitRenewal(r *http.Request, view *state.View, e evidence) (finish func(error)) {
	source := ratelimit.Network(l.cfg.ClientIP(r, view)).String()
	if e.session == nil {
		return l.failedRenewals.Begin(source, l.cfg.Now)
	}

	source += " " + e.session.ID
	if !l.sessionRenewals.Allow(source, l.cfg.Now()) {
		return nil
	}
	return func(err error) {
		if err == nil {
			l.sessionRenewals.Refund(source, l.cfg.Now())
		}
	}
}

func (l *Login) beginRenewal(r *http.Request, view *state.View, key renewalID, e evidence) (*renewal, error) {
	key.proven = e.proven
	// Check the outbox first, because a cached renewal may hold a token for a session that has since signed
	// out.
	if err := l.checkOutbox(&session.Session{ID: key.id}); err != nil {
		return nil, err
	}

	now := l.cfg.Now()
	l.renewals.mu.Lock()
	defer l.renewals.mu.Unlock()
	if now.Sub(l.renewals.pruned) > pruneRenewal {
		maps.DeleteFunc(l.renewals.of, func(_ renewalID, n *renewal) bool { return n.over(now) })
		l.renewals.pruned = now
	}
	if n := l.renewals.of[key]; n != nil && !n.over(now) && !n.keyIsRevoked(view) && !n.predatesGroups(view) {
		return n, nil
	}

	if count := len(l.renewals.of); count >= maxRenewals || e.session == nil && count >= maxAnonymousRenewals {
		return nil, fault.New(fault.Unavailable, "too many renewals at a time")
	}
	finish := l.admitRenewal(r, view, e)
	if finish == nil {
		return nil, errRenewalLimit
	}

	n := &renewal{Renewal: session.NewRenewal()}
	l.renewals.of[key] = n
	ctx := context.WithoutCancel(r.Context()) // later requests share this renewal
	l.renewals.calls.Go(func() {
		answer := l.checkSignIn(ctx, view, key, e)
		n.proofKey = answer.resp.GetProofKey()
		token, s, err := l.renew(view, key, e, answer)
		if s != nil {
			finish(nil)
		} else {
			finish(err)
		}

		ttl := renewedFor
		switch unanswered := fault.Is(err, fault.Unavailable); {
		case unanswered && l.awaitsFailover(e):
			ttl = renewAgainInFailover
		case unanswered && e.valid:
			ttl = renewAgain
		case unanswered:
			ttl = renewAgainSoon
		case s != nil && answer.resp.GetUnchecked() && stalegroups.Outdated(view, &s.Identity):
			// The user's groups are outdated. Renew again soon, when the leader may have fetched them from the
			// provider.
			ttl = renewAgainSoon
		}

		l.renewals.mu.Lock()
		n.until = l.cfg.Now().Add(ttl)
		if s != nil {
			n.kid, n.who = s.KID, &s.Identity
			n.namedGroups = view.Config.Policy.GroupsDigest(s.Identity.Provider())
		}
		l.renewals.mu.Unlock()
		n.Finish(token, s, err)
	})
	return n, nil
}

func (n *renewal) over(now time.Time) bool {
	return !n.until.IsZero() && (clock.Elapsed(n.until, now) >= 0 || n.Due(now))
}

// keyIsRevoked reports whether the renewal's token no longer verifies, although its sign-in may still be
// valid.
func (n *renewal) keyIsRevoked(view *state.View) bool {
	key := view.Keyring.SigningKeys[n.kid]
	return key != nil && !key.Verifies()
}

type leaderAnswer struct {
	resp      *iapmeshv1.RenewSessionResponse
	err       error
	skipCheck bool // the leader did not respond, and maySkipCheck allows an offline renewal
}

// checkSignIn asks the leader about a sign-in. If the leader does not respond and the sign-in cannot continue
// unchecked, it waits for the next leader.
func (l *Login) checkSignIn(ctx context.Context, view *state.View, key renewalID, e evidence) leaderAnswer {
	deadline := time.Now().Add(failoverWait)
	resp, err := l.askLeaderToRenew(ctx, view, key, e)
	if !fault.Is(err, fault.Unavailable) {
		return leaderAnswer{resp: resp, err: err}
	}

	if l.mayRenewOffline(view, key.host, e) && l.maySkipCheck(ctx, view, e, err) {
		return leaderAnswer{err: err, skipCheck: true}
	}

	ended := e.proven && offline.StatusOf(view, key.id, e.session.CheckedAt) == offline.Ended
	if !ended && !errors.Is(err, errUndelivered) && l.awaitsFailover(e) {
		resp, err = l.askLeaderUntil(ctx, deadline, view, key, e)
	}
	return leaderAnswer{resp: resp, err: err}
}

// awaitsFailover reports whether a renewal should wait for a new leader. That is the case if a failover is
// likely in progress and the client's token is invalid or about to expire.
func (l *Login) awaitsFailover(e evidence) bool {
	return offline.MayBeFailover(l.cfg.LeaderSilence()) && (!e.valid || e.session.Ending(l.cfg.Now()))
}

// renew mints a token from the leader's response or, if the leader did not respond, from the client's
// evidence.
func (l *Login) renew(
	view *state.View, key renewalID, e evidence, answer leaderAnswer,
) (string, *session.Session, error) {
	askedAt := view.Revision
	if latest := l.cfg.Views.Load(); latest != nil && !latest.Revision.Before(view.Revision) {
		view = latest
	}

	var grant session.Grant
	switch resp := answer.resp; {
	case answer.err == nil:
		if !l.env.CoversRoutes(view, resp.NodeId) {
			return "", nil, fault.New(fault.Unauthenticated, "the user signed in at a node with fewer routes")
		}
		grant.Identity, grant.Minted = signins.IdentityOf(resp.Identity), state.RevisionOf(resp.Revision)
		grant.SignedInAt, grant.CheckedAt = state.Time(resp.SignedInAt), state.Time(resp.CheckedAt)
		grant.Unchecked = resp.Unchecked
		grant.Open = session.Open{Only: resp.OpenOnly, Uncheckable: resp.Uncheckable, Successor: resp.Successor}
		// A leader that sends no proof key does not write cutoffs either.
		if len(resp.ProofKey) > 0 && !resp.OpenOnly {
			binding := offline.Binding{Revision: askedAt.Exact(), NoRefreshToken: resp.NoRefreshToken,
				Provisional: resp.Unchecked}
			grant.Binding = binding.ForSecret(key.secret)
		}
	case !fault.Is(answer.err, fault.Unavailable):
		return "", nil, answer.err
	// Evaluate mayRenewOffline now, because the view may have changed while waiting for the leader.
	case answer.skipCheck && l.mayRenewOffline(view, key.host, e):
		grant = offlineGrant(key, e)
	case e.proven && offline.StatusOf(view, key.id, e.session.CheckedAt) == offline.Ended:
		return "", nil, signins.ErrOver
	default:
		return "", nil, answer.err
	}

	grant.ID, grant.Host, grant.Consent = key.id, key.host, key.consent
	grant.Open.Only = grant.Open.Only || key.open
	token, s, err := l.mint(view, grant)
	if err != nil {
		return "", nil, err
	}

	if answer.err == nil {
		l.confirmations.note(view, s, l.cfg.Now())
	}
	if grant.Open.Only {
		return "", s, signins.ErrAskBrowser
	}
	return token, s, nil
}

func (l *Login) askLeaderToRenew(
	ctx context.Context, view *state.View, key renewalID, e evidence,
) (*iapmeshv1.RenewSessionResponse, error) {
	return l.askLeaderUntil(ctx, time.Now().Add(l.leaderTimeout(view, key.host, e)), view, key, e)
}

func (l *Login) askLeaderUntil(
	ctx context.Context, deadline time.Time, view *state.View, key renewalID, e evidence,
) (resp *iapmeshv1.RenewSessionResponse, err error) {
	callCtx, cancel := context.WithDeadline(ctx, deadline)
	defer cancel()

	queued := l.cfg.Outbox.HasSignIn(key.id)
	if key.open {
		resp, err = l.cfg.RenewOpen(callCtx, key.id, key.host)
	} else {
		resp, err = l.cfg.Leader.RenewSession(callCtx, key.id, key.host, key.secret)
	}
	l.renewals.unanswered.Store(fault.Is(err, fault.Unavailable))

	// After an outage, a renewal can reach the leader before its sign-in does. The leader then reports that the
	// sign-in has ended.
	if !fault.Is(err, fault.Unauthenticated) {
		return resp, err
	}
	if queued {
		err = errUndelivered
	}
	if l.mayBeUndelivered(view, e) {
		return l.askAboutUndelivered(ctx, key, e.session, err)
	}
	return nil, err
}
