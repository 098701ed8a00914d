package session

import (
	"cmp"
	"context"
	"crypto/ed25519"
	stdjson "encoding/json"
	"errors"
	"fmt"
	"iter"
	"sync/atomic"
	"time"

	"github.com/go-jose/go-jose/v4/json"
	"github.com/prometheus/client_golang/prometheus"

	"github.com/iapmesh/iapmesh/internal/fallback"
	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/internal/identity"
	"github.com/iapmesh/iapmesh/internal/revision"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node/resource"
	"github.com/iapmesh/iapmesh/node/signin/offline"
	"github.com/iapmesh/iapmesh/node/signin/tokencache"
	"github.com/iapmesh/iapmesh/node/state"
)

// Limits for Await.
const (
	awaitFor   = 500 * time.Millisecond
	maxWaiters = 256
)

// Config configures a Verifier.
type Config struct {
	Now        func() time.Time      // defaults to time.Now
	Registerer prometheus.Registerer // if nil, no metrics are registered
	CacheSize  int                   // number of tokens; defaults to 16,384
	// Check rejects sessions that have ended on this node before the view reflects it. It runs for every
	// request, so it must be fast. It may be nil.
	Check func(*Session) error
	// PartialGroups accepts a session whose groups were filtered for a different set of policies than the
	// current one. Without it, such a session fails with ErrExpired. The caller must not conclude from
	// Identity.Groups that a user is not in a group; only policy.Set.Decide may decide that.
	PartialGroups bool
}

// verified is a token with a valid signature. All fields except permission are immutable.
type verified struct {
	session    *Session          // without MintingNode and MintingKey, which depend on the view
	public     ed25519.PublicKey // the key that verified it
	permission atomic.Pointer[permission]
}

// Verifier verifies session tokens against a view. It is safe for concurrent use, and takes no lock.
type Verifier struct {
	now     func() time.Time
	check   func(*Session) error
	partial bool // Config.PartialGroups
	cache   *tokencache.Cache[verified]
	waiters atomic.Int64
	metrics *verifierMetrics
}

// NewVerifier returns a Verifier with the given configuration.
func NewVerifier(cfg Config) *Verifier {
	v := &Verifier{now: cfg.Now, cache: tokencache.New[verified](cmp.Or(cfg.CacheSize, 1<<14)),
		check: cfg.Check, partial: cfg.PartialGroups, metrics: newVerifierMetrics(cfg.Registerer)}
	fallback.Clock(&v.now)
	return v
}

// permission is the result of checking a cached token against one view.
type permission struct {
	view    *state.View
	session *Session // nil if err is set
	node    *keyring.Node
	err     error
}

// Verify returns a token's session if the token is valid for the route in the view. The error is ErrInvalid,
// ErrExpired, ErrRevoked, an *UnknownKeyError or a *ProviderError, and never contains the token.
func (v *Verifier) Verify(view *state.View, route *resource.Route, token string) (*Session, error) {
	if route == nil {
		return nil, v.refuse(invalid("no route"))
	}
	return v.verify(view, route, token, "")
}

// VerifyBearer is like Verify, but for a token that a client sends in a header. On an MCP route, it also
// accepts an access token for that route.
func (v *Verifier) VerifyBearer(view *state.View, route *resource.Route, token string) (*Session, error) {
	if route == nil || route.MCP == nil {
		return v.Verify(view, route, token)
	}
	return v.verify(view, route, token, route.Name)
}

// Identify is like Verify, but for the mesh's own pages, which belong to no route. It ignores the minting
// node's route selector, so it must never be used to grant access to an application.
func (v *Verifier) Identify(view *state.View, token string) (*Session, error) {
	return v.verify(view, nil, token, "")
}

// Signed returns the session in an unexpired token signed by a node of the mesh. It does not check
// revocation, because ending a session twice is harmless. It must therefore never be used to grant access.
func Signed(view *state.View, token string, now time.Time) (*Session, error) {
	e, err := admit(view, token, "", now)
	if err != nil {
		return nil, err
	}
	s := e.Value.session
	_, node, err := membership(view, s.KID, e.Value.public)
	if err != nil {
		return nil, err
	}
	return s, inTime(node, s.IssuedAt)
}

// verify implements Verify. It also accepts an access token for the route named accessTo.
func (v *Verifier) verify(view *state.View, route *resource.Route, token, accessTo string) (*Session, error) {
	s, err := v.accept(view, route, token, accessTo)
	if err != nil {
		return nil, v.attributeRefusal(err, view, route, token, accessTo)
	}
	return s, nil
}

func (v *Verifier) accept(view *state.View, route *resource.Route, token, accessTo string) (*Session, error) {
	now := v.now()
	e := v.cache.Get(token)
	if e == nil {
		v.metrics.misses.Inc()
		var err error
		if e, err = admit(view, token, accessTo, now); err != nil {
			return nil, v.refuse(err)
		}
		v.cache.Put(e, now)
	} else {
		v.metrics.hits.Inc()
	}

	if opens := e.Value.session.Route; opens != "" && opens != accessTo {
		return nil, v.refuse(invalid("access token for route %s", opens))
	}
	// Also reject a token minted while the clock was ahead, which would otherwise stay valid until the clock
	// caught up.
	if !now.Before(e.Deadline) || e.Value.session.IssuedAt.Sub(now) > keyring.Skew {
		return nil, v.refuse(ErrExpired)
	}
	if outlivesMax(view, e.Value.session, now) {
		return nil, v.refuse(ErrExpired)
	}

	at := e.Value.permission.Load()
	if at == nil || at.view != view {
		at = e.Value.evaluate(view, at, v.partial)
		e.Value.permission.Store(at)
	}
	if at.err != nil {
		return nil, v.refuse(at.err)
	}

	if err := checkLocally(v.check, at.session); err != nil {
		return nil, v.refuse(err)
	}
	if route != nil && !view.Selects(at.node, route) {
		return nil, v.refuse(invalid("minting node %s does not speak for route %s", at.node.ID, route.Name))
	}
	if route != nil && !route.Takes(at.session.Identity.Provider()) {
		return nil, v.refuse(&ProviderError{at.session, route.Name})
	}

	e.Touch(now)
	return at.session, nil
}

// outlivesMax reports whether the sign-in is older than session.max, which may have been lowered since the
// token was minted. The leader no longer lists such a session, so its tokens must not work either.
func outlivesMax(view *state.View, s *Session, now time.Time) bool {
	settings := view.Config.Settings
	return settings != nil && now.Sub(s.SignedInAt) >= time.Duration(settings.Session.Max)+keyring.Skew
}

// checkLocally runs a Config.Check function, which may be nil, and wraps its error in ErrRevoked.
func checkLocally(check func(*Session) error, s *Session) error {
	if check == nil || s == nil {
		return nil
	}
	if err := check(s); err != nil {
		return revoked("%w", err)
	}
	return nil
}

// Knows reports whether the token was verified recently. If so, a node of this mesh signed it, although it
// may no longer be valid. Knows is much cheaper than IsSession.
func (v *Verifier) Knows(token string) bool { return v.cache.Get(token) != nil }

func (v *Verifier) refuse(err error) error {
	v.metrics.refused.WithLabelValues(reason(err)).Inc()
	return err
}

// admit handles a cache miss. It verifies the token's signature and decodes its claims.
func admit(view *state.View, token, accessTo string, now time.Time) (*tokencache.Entry[verified], error) {
	p := purposeOf(token, accessTo)
	opened, err := open(view, p, token)
	if err != nil {
		return nil, err
	}

	var c claims
	if err := json.Unmarshal(opened.payload, &c); err != nil {
		return nil, invalid("claims")
	}
	if err := c.check(view, p, now); err != nil {
		return nil, err
	}

	s, err := c.session(opened.kid)
	if err != nil {
		return nil, err
	}

	if p.typ == accessType {
		s.Client, s.Route, s.Consent = c.Client, accessTo, c.Consent
	}
	return &tokencache.Entry[verified]{Token: token, Deadline: s.Expires.Add(keyring.Skew),
		Value: verified{session: s, public: opened.public}}, nil
}

// purposeOf returns the Purpose as which to verify a session token, or an access token for the route
// accessTo.
func purposeOf(token, accessTo string) Purpose {
	if accessTo != "" && typeOf(token) == accessType {
		return access(accessTo)
	}
	return sessions()
}

func (c *claims) session(kid string) (*Session, error) {
	minted, err := revision.Parse(c.Revision)
	if err != nil {
		return nil, invalid("rev")
	}
	if err := keyring.ValidSessionID(c.Session); err != nil {
		return nil, invalid("sid")
	}

	s := &Session{
		Identity: identity.Identity{
			Subject: c.Subject, Email: c.Email, Name: c.Name, Groups: c.Groups, AMR: c.AMR,
			GroupsUnknown: c.Groups == nil, GroupsAmong: c.Among, UnverifiedEmail: c.Unverified, Claims: c.Claims,
			ACR: c.ACR, Device: c.Device, GroupsCause: c.GroupsCause,
		},
		ID: c.Session, Host: c.Host, Minted: minted, KID: kid, issuer: c.Issuer, Binding: c.Binding,
		IssuedAt: time.Unix(c.IssuedAt, 0), Expires: time.Unix(c.Expires, 0),
		// Tokens from release 0.1 have neither claim.
		SignedInAt: time.Unix(cmp.Or(c.SignedIn, c.IssuedAt), 0),
		CheckedAt:  time.Unix(cmp.Or(c.Checked, c.IssuedAt), 0),
	}

	if c.AuthTime != 0 {
		s.Identity.AuthTime = time.Unix(c.AuthTime, 0)
	}
	if err := s.Identity.Validate(); err != nil {
		return nil, invalid("%w", err)
	}
	if s.Identity.Provider() == identity.ServiceProvider {
		return nil, invalid("sub: no node speaks for a service") // only node/signin/service authenticates services
	}
	return s, nil
}

// evaluate checks the token against a view. It reuses the Session from the previous result if the minting
// node and provisioning key are unchanged.
func (t *verified) evaluate(view *state.View, before *permission, partialGroups bool) *permission {
	key, node, err := membership(view, t.session.KID, t.public)
	if err == nil {
		err = inTime(node, t.session.IssuedAt)
	}
	if err == nil && !view.SpeaksFor(node, t.session.Host) {
		err = invalid("minting node %s does not speak for the session's host", node.ID)
	}
	if err == nil {
		err = unrevoked(view, t.session, partialGroups)
	}
	if err != nil {
		return &permission{view: view, err: err}
	}

	s := t.session
	if before != nil && before.session != nil {
		s = before.session
	}
	if s.MintingNode != node.ID || s.MintingKey != node.ProvisioningKey {
		fresh := *s
		fresh.MintingNode, fresh.MintingKey = key.Node, node.ProvisioningKey
		s = &fresh
	}
	return &permission{view: view, session: s, node: node}
}

// unrevoked checks the session's issuer, that it is not revoked, and that the mesh has not been restored
// since the sign-in. Unless partialGroups is set, it also checks that the session covers the groups that
// policies use.
func unrevoked(view *state.View, s *Session, partialGroups bool) error {
	if s.issuer != "" && (view.Config.Settings == nil || view.Config.Settings.Issuer != s.issuer) {
		return invalid("issuer %.100q", s.issuer)
	}

	who := &s.Identity
	if !partialGroups && view.Config.Policy.GroupsOutdated(who.Provider(), who.GroupsAmong) {
		return fmt.Errorf("%w: policies use other groups now than at the sign-in", ErrExpired)
	}

	if view.Keyring.Fenced(s.Minted) {
		return revoked("minted at revision %s, before the mesh was restored", s.Minted)
	}
	r := view.Keyring.RevocationOf(who, s.ID, s.Minted)
	if r == nil && s.Open.Successor != "" {
		r = view.Keyring.RevocationOf(who, s.Open.Successor, s.Minted)
	}
	if r != nil {
		return revoked("%s, at revision %s", r.Kind, r.Revision)
	}

	// A provisional token was renewed without the leader, or before the provider responded. Reject it if the
	// sign-in has ended: the minting proxy may have been partitioned, or the provider may have refused the user
	// shortly afterwards.
	if s.Binding.Provisional && offline.StatusOf(view, s.ID, s.CheckedAt) == offline.Ended {
		return revoked("the sign-in has ended")
	}
	if err := view.DeviceHolds(who.Device); err != nil {
		return revoked("%v", err)
	}
	return consentHolds(view, s.Consent)
}

// consentHolds returns an error if the consent to an MCP client has been revoked. Consent IDs are revoked in
// the same way as session IDs.
func consentHolds(view *state.View, id string) error {
	if r := view.Keyring.Revocations[keyring.RevokeSession][id]; r != nil {
		return revoked("consent, at revision %s", r.Revision)
	}
	return nil
}

// VerifyAs verifies a token that Minter.Sign created for the purpose, on a node that may mint for the route,
// and decodes the token's body into body. The caller must enforce single use. It returns the same errors as
// Verify.
func (v *Verifier) VerifyAs(
	view *state.View, route *resource.Route, p Purpose, token string, body any,
) error {
	err := v.verifyAs(view, route, p, token, body)
	if err != nil {
		return v.refuse(err)
	}
	return nil
}

func (v *Verifier) verifyAs(
	view *state.View, route *resource.Route, p Purpose, token string, body any,
) error {
	if p.typ == "" || p.typ == sessionType || route == nil {
		return fault.New(fault.Internal, "verify a token: a purpose and a route are required")
	}

	opened, err := open(view, p, token)
	if err != nil {
		return err
	}

	var c struct {
		registered
		Body stdjson.RawMessage `json:"body"`
	}
	if err := json.Unmarshal(opened.payload, &c); err != nil {
		return invalid("claims")
	}
	if err := c.check(view, p, v.now()); err != nil {
		return err
	}

	_, node, err := membership(view, opened.kid, opened.public)
	if err != nil {
		return err
	}
	if err := inTime(node, time.Unix(c.IssuedAt, 0)); err != nil {
		return err
	}
	if !view.Selects(node, route) {
		return invalid("minting node %s does not speak for route %s", node.ID, route.Name)
	}

	if err := json.Unmarshal(c.Body, body); err != nil {
		return invalid("body")
	}
	return nil
}

// Views lets Await wait for a newer view. It is implemented by state.Source.
type Views interface {
	WaitRevision(ctx context.Context, at revision.Revision) (*state.View, error)
}

// Await waits up to 500ms for the view that an error from Verify requires. The caller must then match the
// route and verify the token again. An error that requires no newer view is returned unchanged. The number of
// concurrent waiters is limited, so a forged header costs no more than a quick 503.
func (v *Verifier) Await(ctx context.Context, views Views, err error) (*state.View, error) {
	var unknown *UnknownKeyError
	if !errors.As(err, &unknown) || !unknown.Newer {
		return nil, err
	}
	if v.waiters.Add(1) > maxWaiters {
		v.waiters.Add(-1)
		return nil, err
	}
	defer v.waiters.Add(-1)
	ctx, cancel := context.WithTimeout(ctx, awaitFor)
	defer cancel()
	view, waitErr := views.WaitRevision(ctx, unknown.Needs)
	if waitErr != nil {
		return nil, err
	}
	return view, nil
}

// Recent yields the IDs of the sessions verified within the last d, for use with Live.Stats. It may yield
// duplicates.
func (v *Verifier) Recent(d time.Duration) iter.Seq[string] {
	since := v.now().Add(-d)
	return func(yield func(string) bool) {
		for e := range v.cache.All {
			if e.UsedSince(since) && !yield(e.Value.session.ID) {
				return
			}
		}
	}
}
