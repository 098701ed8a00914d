package signins

import (
	"context"
	"crypto/hmac"
	"crypto/sha256"
	"crypto/subtle"
	"encoding/base64"
	"errors"
	"fmt"
	"time"

	"github.com/iapmesh/iapmesh/internal/clock"
	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/internal/identity"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node/internal/offline"
	"github.com/iapmesh/iapmesh/node/internal/stalegroups"
	"github.com/iapmesh/iapmesh/node/resource"
	"github.com/iapmesh/iapmesh/node/state"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// RenewalSecret is what the renewal cookie of a sign-in holds on a host. Each host has its own: a proxy that
// serves few hosts and was taken over must not get sessions on others by it.
func RenewalSecret(key, host string) string {
	mac := hmac.New(sha256.New, []byte(key))
	mac.Write([]byte("iapmesh/renewal/v1 " + host))
	return base64.RawURLEncoding.EncodeToString(mac.Sum(nil))
}

// Renew says for whom a new token may be made on a host, and asks the provider if that is due. Errors:
// ErrOver; ErrAskBrowser; Unavailable: ask again. Beside ErrAskBrowser there may be a response with OpenOnly.
func (s *SignIns) Renew(ctx context.Context, id, host, secret string) (*iapmeshv1.RenewSessionResponse,
	error) {
	out, err := s.renew(ctx, id, host, secret)
	s.metrics.renewed(out, err)
	return out, err
}

// RenewOpen is Renew for a call that is open, and whose client has no renewal secret. The response has
// OpenOnly: it is good for no token. Errors: ErrOver; ErrAskBrowser; Unavailable.
func (s *SignIns) RenewOpen(ctx context.Context, id, host string) (*iapmeshv1.RenewSessionResponse, error) {
	_, settled, err := s.leading()
	if err != nil {
		return nil, err
	}
	view := s.cfg.Views.Load()
	if view == nil {
		return nil, fault.New(fault.Unavailable, "this node has no view of the mesh yet")
	}
	in, err := s.readToRenew(ctx, view, id)
	if err != nil {
		return nil, err
	}
	out, err := s.Renew(ctx, id, host, RenewalSecret(in.RenewalKey, host))
	switch {
	case err == nil || out.GetOpenOnly():
		out.OpenOnly = true
		return out, nil
	case errors.Is(err, ErrAskBrowser) && !settled:
		return nil, errNewLeader
	}
	return nil, err
}

// readToRenew returns ErrOver for an id that names no sign-in.
func (s *SignIns) readToRenew(ctx context.Context, view *state.View, id string) (*iapmeshv1.SignIn, error) {
	if keyring.ValidSessionID(id) != nil {
		return nil, ErrOver
	}
	in, err := s.read(ctx, view, id)
	if fault.Is(err, fault.NotFound) {
		return nil, ErrOver
	}
	return in, err
}

func (s *SignIns) renew(ctx context.Context, id, host, secret string) (*iapmeshv1.RenewSessionResponse,
	error) {
	term, settled, err := s.leading()
	if err != nil {
		return nil, err
	}
	view := s.cfg.Views.Load()
	if view == nil || view.Config.Settings == nil {
		return nil, fault.New(fault.Unavailable, "this node has no view of the mesh yet")
	}
	in, err := s.readToRenew(ctx, view, id)
	if err != nil {
		return nil, err
	}
	if want := RenewalSecret(in.RenewalKey, host); subtle.ConstantTimeCompare([]byte(secret),
		[]byte(want)) != 1 {
		return nil, ErrOver
	}
	if in.SignedInAt.AsTime().Sub(s.cfg.Now()) > keyring.Skew { // the clock is wrong, or was: the age is unknown
		return nil, ErrOver
	}
	if !holds(view, in, s.cfg.Now()) {
		// Keep the record if the clock may be wrong, or if a sign-out may still have to find the session.
		if !endedForGood(view, in, s.cfg.Clock.Confirmed()) {
			return nil, ErrOver
		}
		if revoked(view, in) {
			s.revoke(ctx, view, in)
		}
		return nil, errors.Join(ErrOver, s.endSignIn(ctx, term, in))
	}
	for n := range view.RevokedAfter(state.RevisionOf(in.Revision), in.SignedInAt.AsTime()) {
		if view.SpeaksFor(n, host) { // a private node has seen only the secrets of its own hosts
			return nil, ErrOver
		}
	}
	who := IdentityOf(in.Identity)
	times := view.Config.SessionTimesOf(who.Provider())
	recheck, age := time.Duration(times.Recheck), clock.Elapsed(s.checkedAt(in), s.cfg.Now())
	if age < -keyring.Skew { // it was checked while the clock was ahead
		age = recheck
	}
	switch {
	case age < recheck/2 && (tokenOf(in) == "" || !stalegroups.Outdated(view, &who)):
		return s.answer(ctx, view, in, false)
	case tokenOf(in) == "":
		return s.openOnly(ctx, view, in, false)
	case settled, age >= recheck:
		err = s.ask(ctx, in, urgencyOf(times, age))
	default:
		err = errNewLeader
	}

	switch {
	case err == nil:
		if in, err = s.read(ctx, view, id); err != nil {
			return nil, fmt.Errorf("read a sign-in again: %w", err)
		}
		return s.answer(ctx, view, in, false)
	case errors.Is(err, ErrOver), ctx.Err() != nil:
		return nil, err
	case errors.Is(err, errInterrupted): // the provider is there, so old values get no more time
		if age < recheck {
			return s.answer(ctx, view, in, false)
		}
	case age >= recheck && !errors.As(err, new(providerError)):
		return nil, fault.New(fault.Unavailable, "check an overdue sign-in: %w", err)
	case age < recheck+time.Duration(*times.Offline):
		return s.answer(ctx, view, in, true)
	}
	return nil, ErrAskBrowser
}

// holds reports whether a sign-in still counts by what the mesh knows.
func holds(view *state.View, in *iapmeshv1.SignIn, now time.Time) bool {
	// Like the tokens of its node: a stolen proxy can have kept sign-ins of anybody.
	node := view.Keyring.Nodes[in.NodeId]
	return node != nil && node.TokensCount() && !endedForGood(view, in, now) && !seenByRevoked(view, in) &&
		deviceHolds(view, IdentityOf(in.Identity).Device, now)
}

// endedForGood reports whether no token of a sign-in can work again. A sign-in that is merely no longer
// renewed, as after the revocation of a proxy, still has valid tokens.
func endedForGood(view *state.View, in *iapmeshv1.SignIn, now time.Time) bool {
	return !now.Before(in.SignedInAt.AsTime().Add(time.Duration(view.Config.Settings.Session.Max))) ||
		view.Keyring.Fenced(state.RevisionOf(in.Revision)) || revoked(view, in)
}

func deviceHolds(view *state.View, d *identity.Device, now time.Time) bool {
	return d == nil || now.Before(d.Until) && view.DeviceHolds(d) == nil
}

// revoked reports whether somebody has ended the session or all sessions of its user.
func revoked(view *state.View, in *iapmeshv1.SignIn) bool {
	who := IdentityOf(in.Identity)
	return view.Keyring.RevocationOf(&who, in.SessionId, state.RevisionOf(in.Revision)) != nil
}

// seenByRevoked reports whether a proxy that users reach was revoked or quarantined since a sign-in. All
// users go through sign-in again, also those who never came to it: their provider knows them.
func seenByRevoked(view *state.View, in *iapmeshv1.SignIn) bool {
	for n := range view.RevokedAfter(state.RevisionOf(in.Revision), in.SignedInAt.AsTime()) {
		if !n.Private {
			return true
		}
	}
	return false
}

func (s *SignIns) checkedAt(in *iapmeshv1.SignIn) time.Time {
	s.mu.Lock()
	defer s.mu.Unlock()
	if at := s.checked[in.SessionId]; at.After(in.CheckedAt.AsTime()) {
		return at
	}
	return in.CheckedAt.AsTime()
}

func (s *SignIns) response(in *iapmeshv1.SignIn, unchecked bool) *iapmeshv1.RenewSessionResponse {
	return &iapmeshv1.RenewSessionResponse{Identity: in.Identity, Revision: in.Revision,
		SignedInAt: in.SignedInAt, CheckedAt: state.Stamp(s.checkedAt(in)), NodeId: in.NodeId, Unchecked: unchecked,
		ProofKey: offline.ProofKey(in.RenewalKey), NoRefreshToken: tokenOf(in) == ""}
}

// answer allows a new token, unless the provider has left out something that a sign-in would bring back.
func (s *SignIns) answer(
	ctx context.Context, view *state.View, in *iapmeshv1.SignIn, unchecked bool,
) (*iapmeshv1.RenewSessionResponse, error) {
	if in.GroupsLost || in.EmailLost {
		return s.openOnly(ctx, view, in, unchecked)
	}
	return s.response(in, unchecked), nil
}

// openOnly sends the browser to the provider, and lets open connections go on, because they cannot go there.
// Each such visit begins a new session, and a sign-out names only the last few. So the connections learn the
// newest one.
func (s *SignIns) openOnly(
	ctx context.Context, view *state.View, in *iapmeshv1.SignIn, unchecked bool,
) (*iapmeshv1.RenewSessionResponse, error) {
	if s.count(ctx) != nil {
		return nil, ErrAskBrowser
	}
	out, own := s.response(in, unchecked), knownOf(in)
	s.mu.Lock()
	defer s.mu.Unlock()
	newest := own
	for _, id := range s.known.ids(own.subject) {
		if k := s.known.of[id]; k.follows(newest) {
			newest, out.Successor = k, id
		}
	}
	// A user can remove the wish for a refresh token from the provider's address. That must not exempt their
	// connections from the checks, so only a provider counts that gives none to anybody.
	spec := view.Config.Providers[own.provider()]
	out.OpenOnly, out.Uncheckable = true, !own.checkable && s.known.checkable[own.provider()] == 0 &&
		(spec == nil || spec.OIDC.AccessType != resource.AccessOffline)
	return out, ErrAskBrowser
}
