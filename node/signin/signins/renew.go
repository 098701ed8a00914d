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
	"github.com/iapmesh/iapmesh/node/resource"
	"github.com/iapmesh/iapmesh/node/signin/offline"
	"github.com/iapmesh/iapmesh/node/signin/stalegroups"
	"github.com/iapmesh/iapmesh/node/state"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// errNoSettings is Unavailable rather than ErrOver, because stored sign-ins are valid again once deleted
// Settings are restored.
var errNoSettings = fault.New(fault.Unavailable, "sign-in is not configured: the mesh has no Settings")

// RenewalSecret returns the secret in a sign-in's renewal cookie for a host. Each host has its own secret, so
// that a compromised proxy cannot obtain sessions on hosts that it does not serve.
func RenewalSecret(key, host string) string {
	mac := hmac.New(sha256.New, []byte(key))
	mac.Write([]byte("iapmesh/renewal/v1 " + host))
	return base64.RawURLEncoding.EncodeToString(mac.Sum(nil))
}

// Renew returns the identity for which a new token may be issued on a host, first checking with the provider
// if a check is due. It returns ErrOver, ErrAskBrowser, or Unavailable if the caller should retry.
// ErrAskBrowser may be accompanied by a response with OpenOnly set.
func (s *SignIns) Renew(ctx context.Context, id, host, secret string) (*iapmeshv1.RenewSessionResponse,
	error) {
	out, err := s.renew(ctx, id, host, secret)
	s.metrics.renewed(out, err)
	return out, err
}

// RenewOpen is like Renew, for an open call whose client has no renewal secret. The response has OpenOnly
// set, so it cannot be used to issue a token. It returns ErrOver, ErrAskBrowser or Unavailable on failure.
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

// readToRenew reads a sign-in. It returns ErrOver if id is invalid or unknown.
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
	if view == nil {
		return nil, errNoView
	}
	if view.Config.Settings == nil {
		return nil, errNoSettings
	}

	in, err := s.readToRenew(ctx, view, id)
	if err != nil {
		return nil, err
	}
	if want := RenewalSecret(in.RenewalKey, host); subtle.ConstantTimeCompare([]byte(secret),
		[]byte(want)) != 1 {
		return nil, ErrOver
	}

	// A sign-in time in the future means that a clock is or was wrong, so the sign-in's age is unknown.
	if in.SignedInAt.AsTime().Sub(s.cfg.Now()) > keyring.Skew {
		return nil, ErrOver
	}

	if !isValid(view, in, s.cfg.Now()) {
		// Keep the record if the clock may be wrong, or if a sign-out may still have to find the session.
		if !isTerminated(view, in, s.cfg.Clock.Confirmed()) {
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
		err = s.checkWithProvider(ctx, in, urgencyOf(times, age))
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
	case errors.Is(err, errInterrupted): // the provider is reachable, so session.offline does not apply
		if age < recheck {
			return s.answer(ctx, view, in, false)
		}
	case age >= recheck && !errors.As(err, new(providerError)):
		return nil, fault.New(fault.Unavailable, "check an overdue sign-in: %w", err)
	case age < recheck+time.Duration(*times.Offline):
		s.renewedUnchecked.Store(s.cfg.Now().Unix())
		return s.answer(ctx, view, in, true)
	}
	return nil, ErrAskBrowser
}

// isValid reports whether a sign-in is still valid according to view. It does not contact the provider.
// A mesh without Settings has no valid sign-ins.
func isValid(view *state.View, in *iapmeshv1.SignIn, now time.Time) bool {
	if view.Config.Settings == nil {
		return false
	}

	// Trust a sign-in only as long as its node's tokens are trusted, because a compromised proxy could have
	// stored a sign-in for any user.
	node := view.Keyring.Nodes[in.NodeId]
	return node != nil && node.TokensCount() && !isTerminated(view, in, now) && !seenByRevoked(view, in) &&
		deviceValid(view, IdentityOf(in.Identity).Device, now)
}

// isTerminated reports whether all tokens of a sign-in are permanently invalid. In contrast, a sign-in that
// merely cannot be renewed, for example after a proxy is revoked, still has valid tokens.
func isTerminated(view *state.View, in *iapmeshv1.SignIn, now time.Time) bool {
	return !now.Before(in.SignedInAt.AsTime().Add(time.Duration(view.Config.Settings.Session.Max))) ||
		view.Keyring.Fenced(state.RevisionOf(in.Revision)) || revoked(view, in)
}

func deviceValid(view *state.View, d *identity.Device, now time.Time) bool {
	return d == nil || now.Before(d.Until) && view.DeviceHolds(d) == nil
}

// revoked reports whether a revocation covers the session or its user.
func revoked(view *state.View, in *iapmeshv1.SignIn) bool {
	who := IdentityOf(in.Identity)
	return view.Keyring.RevocationOf(&who, in.SessionId, state.RevisionOf(in.Revision)) != nil
}

// seenByRevoked reports whether a public proxy was revoked or quarantined after the sign-in. All users then
// have to sign in again, even if they never used that proxy. This is cheap, since their provider remembers
// them.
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

// answer returns a response that allows a new token. If the provider's refresh response omitted groups or an
// email address that a new sign-in would restore, it returns the result of openOnly instead.
func (s *SignIns) answer(
	ctx context.Context, view *state.View, in *iapmeshv1.SignIn, unchecked bool,
) (*iapmeshv1.RenewSessionResponse, error) {
	if in.GroupsLost || in.EmailLost {
		return s.openOnly(ctx, view, in, unchecked)
	}
	return s.response(in, unchecked), nil
}

// openOnly returns ErrAskBrowser, which redirects the browser to the provider. Open connections cannot be
// redirected, so it also returns a response that lets them continue.
//
// The response names the browser's newest session as the connections' Successor, so that a sign-out closes
// them. This is needed because each visit to the provider starts a new session, and a sign-out lists only the
// last few.
func (s *SignIns) openOnly(
	ctx context.Context, view *state.View, in *iapmeshv1.SignIn, unchecked bool,
) (*iapmeshv1.RenewSessionResponse, error) {
	if s.ensureLoaded(ctx) != nil {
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

	// A user can remove the request for a refresh token from the authorization URL. That must not exempt their
	// connections from checks, so set Uncheckable only if the provider issues no refresh tokens to any user.
	spec := view.Config.Providers[own.provider()]
	out.OpenOnly, out.Uncheckable = true, !own.checkable && s.known.checkable[own.provider()] == 0 &&
		(spec == nil || spec.OIDC.AccessType != resource.AccessOffline)
	return out, ErrAskBrowser
}
