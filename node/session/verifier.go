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
	"github.com/iapmesh/iapmesh/node/internal/offline"
	"github.com/iapmesh/iapmesh/node/internal/tokencache"
	"github.com/iapmesh/iapmesh/node/resource"
	"github.com/iapmesh/iapmesh/node/state"
)

// How Await is bounded.
const (
	awaitFor   = 500 * time.Millisecond
	maxWaiters = 256
)

// Config is a Verifier's.
type Config struct {
	Now        func() time.Time      // default time.Now
	Registerer prometheus.Registerer // nil: no metrics
	CacheSize  int                   // tokens; default 16,384
	// Check refuses sessions that have ended on this node before the view says so. It runs for every request, so
	// it must be fast. It may be nil.
	Check func(*Session) error
	// PartialGroups accepts a session whose groups were filtered for other policies, which is otherwise
	// ErrExpired. The caller must not conclude from Identity.Groups that a user is not in a group, and must
	// leave that to policy.Set.Decide.
	PartialGroups bool
}

// verified is a token whose signature counts: all but permission never changes.
type verified struct {
	session    *Session          // without lineage, which belongs to a view
	public     ed25519.PublicKey // that verified it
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

// NewVerifier makes a Verifier.
func NewVerifier(cfg Config) *Verifier {
	v := &Verifier{now: cfg.Now, cache: tokencache.New[verified](cmp.Or(cfg.CacheSize, 1<<14)),
		check: cfg.Check, partial: cfg.PartialGroups, metrics: newVerifierMetrics(cfg.Registerer)}
	fallback.Clock(&v.now)
	return v
}

// permission is the permission of a cached token in one view.
type permission struct {
	view    *state.View
	session *Session // nil if err
	node    *keyring.Node
	err     error
}

// Verify returns the session that a token carries, if it counts for the route in the view. Errors are
// ErrInvalid, ErrExpired, ErrRevoked, *UnknownKeyError or *ProviderError, none of which echoes the token.
func (v *Verifier) Verify(view *state.View, route *resource.Route, token string) (*Session, error) {
	if route == nil {
		return nil, v.refuse(invalid("no route"))
	}
	return v.verify(view, route, token, "")
}

// VerifyBearer is Verify for a token that a program sends in a header. On an MCP route, that may also be an
// access token for this route.
func (v *Verifier) VerifyBearer(view *state.View, route *resource.Route, token string) (*Session, error) {
	if route == nil || route.MCP == nil {
		return v.Verify(view, route, token)
	}
	return v.verify(view, route, token, route.Name)
}

// Identify is Verify for the mesh's own pages, which belong to no route: it says who is calling, whatever the
// minting node's selector covers, and so must never open an application.
func (v *Verifier) Identify(view *state.View, token string) (*Session, error) {
	return v.verify(view, nil, token, "")
}

// Signed returns the session that a node of the mesh has signed and that is not over. It does not ask whether
// it was revoked: to end a session again is no fault. So it must never let anybody in.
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

// verify also takes an access token if it is for the route of the name accessTo.
func (v *Verifier) verify(view *state.View, route *resource.Route, token, accessTo string) (*Session, error) {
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
	// One that was minted while the clock was ahead would last until the clock gets there.
	if !now.Before(e.Deadline) || e.Value.session.IssuedAt.Sub(now) > keyring.Skew {
		return nil, v.refuse(ErrExpired)
	}
	at := e.Value.permission.Load()
	if at == nil || at.view != view {
		at = e.Value.judge(view, at, v.partial)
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

// checkLocally runs a Config.Check, which may be nil. Its error is ErrRevoked.
func checkLocally(check func(*Session) error, s *Session) error {
	if check == nil || s == nil {
		return nil
	}
	if err := check(s); err != nil {
		return revoked("%w", err)
	}
	return nil
}

// Knows reports whether the token was verified lately: then a node of this mesh has signed it, whether it
// still counts or not. It costs much less than IsSession.
func (v *Verifier) Knows(token string) bool { return v.cache.Get(token) != nil }

func (v *Verifier) refuse(err error) error {
	v.metrics.refused.WithLabelValues(reason(err)).Inc()
	return err
}

// admit is the cold path: it verifies the signature and decodes what it covers.
func admit(view *state.View, token, accessTo string, now time.Time) (*tokencache.Entry[verified], error) {
	p := sessions()
	if accessTo != "" && typeOf(token) == accessType {
		p = access(accessTo)
	}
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
		// Tokens of 0.1 have neither.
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
		return nil, invalid("sub: no node speaks for a service") // node/service verifies who it is
	}
	return s, nil
}

// judge looks the permission up in a view. The session is the one of the verdict before, as long as its
// lineage is the same.
func (t *verified) judge(view *state.View, before *permission, partialGroups bool) *permission {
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

// unrevoked checks issuer, revocations, that the mesh was not restored since, and that the session knows the
// groups that policies ask for, unless partialGroups is set.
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
	// The minting proxy may have been cut off, or the provider may have refused the user a moment later.
	if s.Binding.Provisional && offline.StatusOf(view, s.ID, s.CheckedAt) == offline.Ended {
		return revoked("the sign-in has ended")
	}
	if err := view.DeviceHolds(who.Device); err != nil {
		return revoked("%v", err)
	}
	return consentHolds(view, s.Consent)
}

// consentHolds checks the consent to an MCP client, whose id is revoked like that of a session.
func consentHolds(view *state.View, id string) error {
	if r := view.Keyring.Revocations[keyring.RevokeSession][id]; r != nil {
		return revoked("consent, at revision %s", r.Revision)
	}
	return nil
}

// VerifyAs verifies a token that Minter.Sign signed for the purpose, on a node that speaks for the route, and
// decodes its body into body. Single use is the caller's to enforce. Errors are Verify's.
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

// Views is what Await waits on; state.Source is one.
type Views interface {
	WaitRevision(ctx context.Context, at revision.Revision) (*state.View, error)
}

// Await waits at most 500 ms for the view that err, from Verify, asks for; the caller then matches its route
// and verifies anew. An err that asks for none is returned as it is. Few wait at a time: a forged header
// costs no more than a quick 503.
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

// Recent yields the ids of the sessions that were verified within the last d, perhaps twice, for Live.Stats.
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
