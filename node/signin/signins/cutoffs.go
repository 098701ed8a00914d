package signins

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"time"

	"google.golang.org/protobuf/proto"

	"github.com/iapmesh/iapmesh/cluster/store"
	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node/signin/offline"
	"github.com/iapmesh/iapmesh/node/state"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// Without a leader, proxies renew sessions from the clients' own tokens. A cutoff is a replicated record that
// stops these offline renewals for a session. The leader commits a cutoff before it deletes an unrevoked
// sign-in or changes a sign-in's identity (docs/decisions/0099).
//
// Cutoffs are smaller than revocations, and can reject a session's older tokens without affecting its newer
// ones. Offline renewal is disabled as long as a control node that does not write cutoffs could become the
// leader.

// endSignIn deletes a sign-in and commits a cutoff so that it cannot be renewed offline. The sign-in stays
// listed while it has valid tokens.
func (s *SignIns) endSignIn(ctx context.Context, term store.Term, in *iapmeshv1.SignIn) error {
	// A sign-in older than keyring.MaxSession needs no cutoff, because no setting can revive it.
	if s.cfg.Clock.Confirmed().Sub(in.SignedInAt.AsTime()) < keyring.MaxSession {
		if err := s.cutOffEnded(ctx, in.SessionId); err != nil {
			return err
		}
	}

	ending, err := s.endingCopy(s.cfg.Views.Load(), in)
	return errors.Join(err, s.deleteIn(ctx, store.Txn{Term: term, Puts: ending}, in.SessionId))
}

// noteRefusal records that the provider has refused to refresh a sign-in, so that proxies ask its browser to
// reauthenticate. An error is only logged, because the sign-in must end in any case.
func (s *SignIns) noteRefusal(ctx context.Context, term store.Term, in *iapmeshv1.SignIn, at time.Time) {
	if !s.inheritedCheck(in) {
		refusal := offline.Refusal(IdentityOf(in.Identity).Provider(), in.SessionId, in.SignedInAt.AsTime())
		if err := s.cutOff(ctx, refusal); err != nil {
			s.cfg.Logger.Warn("cannot record that an identity provider refused to refresh a session",
				"session_id", in.SessionId, "error", err)
		}
	}

	s.setEnded(ctx, term, in.Identity.Subject, at)
}

// cutOffEnded stops all offline renewals for a session ID or a browser.
func (s *SignIns) cutOffEnded(ctx context.Context, name string) error {
	until := s.cfg.Now().Add(2 * keyring.Skew) // proxies timestamp sign-ins with their own clocks
	return s.cutOff(ctx, offline.Cutoff{Name: name, CheckedUntil: until, Ended: true})
}

// cutOffSignedOut commits the cutoff for a sign-out that a leader left unfinished. The cutoff is needed
// because a sign-out's revocation expires while the session's tokens can still be renewed offline.
func (s *SignIns) cutOffSignedOut(ctx context.Context, view *state.View, in *iapmeshv1.SignIn) error {
	r := view.Keyring.Revocations[keyring.RevokeSession][in.SessionId]
	if r == nil || !r.ExpiresAt.Before(in.SignedInAt.AsTime().Add(keyring.MaxSession)) {
		return nil
	}
	return s.cutOffEnded(ctx, in.SessionId)
}

// cutOffChanged stops offline renewals that use was, the sign-in's previous identity. Adding a group is also
// a change, because a deny rule can refer to the group. was is nil for a new sign-in.
func (s *SignIns) cutOffChanged(
	ctx context.Context, in *iapmeshv1.SignIn, was *iapmeshv1.UserIdentity,
) error {
	if was == nil || proto.Equal(policyInput(was), policyInput(in.Identity)) {
		return nil
	}

	until := in.CheckedAt.AsTime().Add(-time.Second)
	return s.cutOff(ctx, offline.Cutoff{Name: in.SessionId, CheckedUntil: until})
}

// policyInput returns a normalized copy of an identity, without the details that cannot affect a policy.
func policyInput(who *iapmeshv1.UserIdentity) *iapmeshv1.UserIdentity {
	i := IdentityOf(who)
	i.Name, i.GroupsCause, i.Groups = "", "", slices.Sorted(slices.Values(i.Groups))
	return IdentityProto(i)
}

func (s *SignIns) cutOff(ctx context.Context, c offline.Cutoff) error {
	// Skip the cutoff during a migration, because the old storage engine accepts no commits. The next epoch
	// invalidates every token's offline.Binding instead, which also stops offline renewals.
	view := s.cfg.Views.Load()
	if s.cfg.CommitCutoff == nil || view != nil && moving(view) {
		return nil
	}

	if err := s.cfg.CommitCutoff(ctx, c); err != nil {
		return fmt.Errorf("stop offline renewals of a sign-in: %w", err)
	}
	return nil
}

// RenewUndelivered is like Renew, for a sign-in that the calling proxy has verified locally and that may
// still be in another proxy's outbox. If the leader has neither received nor ended the sign-in, only
// Undelivered is set in the response.
func (s *SignIns) RenewUndelivered(
	ctx context.Context, node string, req *iapmeshv1.RenewSessionRequest,
) (*iapmeshv1.RenewSessionResponse, error) {
	if _, _, err := s.leading(); err != nil {
		return nil, err
	}
	if err := s.ensureLoaded(ctx); err != nil { // loads the tombstones
		return nil, err
	}

	claimed := req.GetUndelivered()
	in := &iapmeshv1.SignIn{SessionId: req.SessionId, Identity: claimed.GetIdentity(),
		Revision: claimed.GetRevision()}
	if keyring.ValidSessionID(in.SessionId) != nil || IdentityOf(in.Identity).Validate() != nil {
		return nil, ErrOver
	}
	if _, err := s.read(ctx, s.cfg.Views.Load(), in.SessionId); !fault.Is(err, fault.NotFound) {
		return s.Renew(ctx, req.SessionId, req.Host, req.Secret)
	}

	// Load the view after the read, so that it includes the cutoff of a sign-in that was just deleted.
	view := s.cfg.Views.Load()
	status := offline.StatusOf(view, in.SessionId, claimed.GetCheckedAt().AsTime())
	if status != offline.Current || revoked(view, in) {
		return nil, ErrOver
	}

	late, err := s.revokeIfLate(ctx, view, node, in)
	switch {
	case late:
		return nil, ErrOver
	case err != nil:
		return nil, err
	}
	return &iapmeshv1.RenewSessionResponse{Undelivered: true}, nil
}
