package signins

import (
	"context"
	"crypto/sha256"
	"encoding/hex"
	"slices"
	"strings"
	"time"

	"github.com/iapmesh/iapmesh/cluster/store"
	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node/resource"
	"github.com/iapmesh/iapmesh/node/state"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// A consent is the form in which users and administrators see a grant. Consent IDs are revoked in the same
// way as session IDs.

const maxShown = 200 // maximum stored length of a client or route name, in bytes

var errNoConsent = fault.New(fault.NotFound, "there is no such consent")

// ConsentID returns the public ID of a grant. It is derived from the session ID too, because users hold their
// sign-in's key and can therefore choose a grant ID. With the grant ID alone, they could revoke other users'
// grants.
func ConsentID(sessionID, grantID string) string {
	sum := sha256.Sum256([]byte(sessionID + " " + grantID))
	return keyring.ConsentPrefix + hex.EncodeToString(sum[:12])
}

// displayName sanitizes and truncates a name for display in lists.
func displayName(name string) string {
	name = strings.Map(func(r rune) rune {
		if r <= ' ' || r > '~' {
			return '?'
		}
		return r
	}, name)
	return name[:min(len(name), maxShown)]
}

func consentRevoked(view *state.View, sessionID, grantID string) bool {
	return view.Keyring.Revocations[keyring.RevokeSession][ConsentID(sessionID, grantID)] != nil
}

// consentsEnd returns the latest time at which a token of the sign-in's MCP clients can expire. Unlike a
// browser, an MCP client cannot be redirected to the provider for a recheck.
func (s *SignIns) consentsEnd(view *state.View, in *iapmeshv1.SignIn, checkable bool) time.Time {
	times := view.Config.SessionTimesOf(knownOf(in).provider())
	end := in.SignedInAt.AsTime().Add(time.Duration(times.Max))
	if due := s.checkedAt(in).Add(time.Duration(times.Recheck)); !checkable && due.Before(end) {
		return due
	}
	return end
}

// consentsOf returns the valid consents of a sign-in.
func (s *SignIns) consentsOf(
	ctx context.Context, view *state.View, in *iapmeshv1.SignIn,
) ([]*iapmeshv1.Consent, error) {
	all, err := s.read(ctx, view, grantsPrefix+in.SessionId)
	if fault.Is(err, fault.NotFound) {
		return nil, nil
	} else if err != nil {
		return nil, err
	}
	return s.validConsents(view, in, tokenOf(in) != "", all.Grants), nil
}

// validConsents converts the valid grants of a sign-in to consents. checkable indicates whether the sign-in
// has a token for provider checks.
func (s *SignIns) validConsents(
	view *state.View, in *iapmeshv1.SignIn, checkable bool, grants []*iapmeshv1.StoredGrant,
) []*iapmeshv1.Consent {
	end := s.consentsEnd(view, in, checkable)
	if !s.cfg.Now().Before(end) {
		return nil
	}

	var out []*iapmeshv1.Consent
	for _, g := range grants {
		if g.Counter == 0 || consentRevoked(view, in.SessionId, g.Id) {
			continue
		}
		out = append(out, &iapmeshv1.Consent{
			Id: ConsentID(in.SessionId, g.Id), SessionId: in.SessionId, Subject: in.Identity.Subject,
			Email: in.Identity.Email, Client: g.Client, Route: g.Route, UsedAt: g.UsedAt, EndsAt: state.Stamp(end),
			AllowedAt: state.Stamp(g.CodeExpiresAt.AsTime().Add(-GrantCodeLife)),
		})
	}
	return out
}

func newestConsents(all []*iapmeshv1.Consent) []*iapmeshv1.Consent {
	slices.SortStableFunc(all, func(a, b *iapmeshv1.Consent) int {
		return b.AllowedAt.AsTime().Compare(a.AllowedAt.AsTime())
	})
	return all[:min(len(all), maxListed)]
}

// signInsOf returns the current view and the user's valid sign-ins.
func (s *SignIns) signInsOf(ctx context.Context, subject string) (*state.View, []*iapmeshv1.SignIn, error) {
	if _, _, err := s.leading(); err != nil {
		return nil, nil, err
	}

	view := s.cfg.Views.Load()
	if view == nil {
		return nil, nil, errNoView
	}

	if err := s.ensureLoaded(ctx); err != nil {
		return nil, nil, err
	}

	s.mu.Lock()
	ids := s.known.ids(subject)
	s.mu.Unlock()

	var out []*iapmeshv1.SignIn
	for _, id := range ids {
		switch in, err := s.read(ctx, view, id); {
		case fault.Is(err, fault.NotFound):
		case err != nil:
			return nil, nil, err
		case in.Identity.Subject == subject && isValid(view, in, s.cfg.Now()):
			out = append(out, in)
		}
	}
	return view, out, nil
}

// ListConsents returns the consents of one user, from all their sign-ins.
func (s *SignIns) ListConsents(
	ctx context.Context, req *iapmeshv1.ListConsentsRequest,
) (*iapmeshv1.ListConsentsResponse, error) {
	view, signIns, err := s.signInsOf(ctx, req.Subject)
	if err != nil {
		return nil, err
	}

	out := &iapmeshv1.ListConsentsResponse{}
	for _, in := range signIns {
		if in.SessionId == req.SessionId {
			out.SessionEndsAt = state.Stamp(s.consentsEnd(view, in, tokenOf(in) != ""))
		}
		consents, err := s.consentsOf(ctx, view, in)
		if err != nil {
			return nil, err
		}
		out.Consents = append(out.Consents, consents...)
	}

	out.Consents = newestConsents(out.Consents)
	return out, nil
}

// EndConsent ends one grant. It calls revoke, which must block the grant's access tokens until they expire.
// It returns NotFound unless the request identifies one of the user's grants or contains one of the grant's
// tokens.
func (s *SignIns) EndConsent(
	ctx context.Context, req *iapmeshv1.EndConsentRequest, revoke func(id, subject string) error,
) error {
	term, _, err := s.leading()
	if err != nil {
		return err
	}
	signIns, id, err := s.consentCandidates(ctx, req)
	if err != nil {
		return err
	}
	for _, in := range signIns {
		err := s.endGrant(ctx, term, in.SessionId, id, func() error { return revoke(id, in.Identity.Subject) })
		if !fault.Is(err, fault.NotFound) {
			return err
		}
	}
	return errNoConsent
}

// consentCandidates returns the ID of the consent that req ends, and the sign-ins that may contain it.
func (s *SignIns) consentCandidates(
	ctx context.Context, req *iapmeshv1.EndConsentRequest,
) (signIns []*iapmeshv1.SignIn, id string, err error) {
	if req.RefreshToken == "" {
		_, signIns, err = s.signInsOf(ctx, req.Subject)
		return signIns, req.Id, err
	}
	view := s.cfg.Views.Load()
	if view == nil {
		return nil, "", fault.New(fault.Unavailable, "this node has no view of the mesh yet")
	}
	t, in, err := s.verifyGrant(ctx, view, req.RefreshToken)
	if fault.Is(err, fault.Unauthenticated) {
		return nil, "", errNoConsent
	} else if err != nil {
		return nil, "", err
	}
	return []*iapmeshv1.SignIn{in}, ConsentID(t.SessionId, t.GrantId), nil
}

// endGrant revokes and ends one grant of a session. It revokes the grant even if token reuse has already
// ended it, because its last access token may still be valid.
func (s *SignIns) endGrant(
	ctx context.Context, term store.Term, sessionID, id string, revoke func() error,
) error {
	defer s.lockGrants(sessionID)()

	view := s.cfg.Views.Load()
	if moving(view) {
		return errMoving
	}

	all, err := s.read(ctx, view, grantsPrefix+sessionID)
	if err != nil {
		return err
	}

	i := slices.IndexFunc(all.Grants, func(g *iapmeshv1.StoredGrant) bool {
		return ConsentID(sessionID, g.Id) == id
	})
	if i < 0 {
		return errNoConsent
	}

	g := all.Grants[i]
	if !consentRevoked(view, sessionID, g.Id) {
		if err := revoke(); err != nil {
			return err
		}
	}

	if g.Counter == 0 {
		return nil
	}

	g.Counter = 0
	record, err := s.seal(view, all, resource.MaxSession)
	if err != nil {
		return err
	}
	return s.cfg.Records.WriteRecords(ctx, store.Txn{Term: term, Puts: []store.Entry{record}})
}
