package signins

import (
	"context"
	"errors"
	"time"

	"google.golang.org/protobuf/proto"

	"github.com/iapmesh/iapmesh/cluster/store"
	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/node/state"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// ask has the provider confirm a sign-in, together with all who ask at the same time. ErrOver: it says no.
// Any other error: it did not answer.
func (s *SignIns) ask(ctx context.Context, term store.Term, view *state.View, in *iapmeshv1.SignIn) error {
	provider := IdentityOf(in.Identity).Provider()
	s.mu.Lock()
	f := s.flights[in.SessionId]
	if f == nil {
		if now := s.cfg.Now(); now.Before(s.paused[provider]) {
			s.mu.Unlock()
			return fault.New(fault.Unavailable, "identity provider %s did not answer lately", provider)
		}
		f = &flight{done: make(chan struct{})}
		s.flights[in.SessionId] = f
		s.calls.Go(func() {
			ctx := context.WithoutCancel(ctx) // other requests wait for this call, too
			f.err = s.call(ctx, term, view, provider, in)
			s.mu.Lock()
			delete(s.flights, in.SessionId)
			s.mu.Unlock()
			close(f.done)
		})
	}
	s.mu.Unlock()
	select {
	case <-f.done:
		return f.err
	case <-ctx.Done():
		return fault.New(fault.Unavailable, "ask identity provider %s: %w", provider, context.Cause(ctx))
	}
}

// admitCall waits until fewer than callsAtOnce calls of a provider are under way. The caller calls done when
// its own call has ended.
func (s *SignIns) admitCall(ctx context.Context, provider string) (done func(), err error) {
	s.mu.Lock()
	if s.slots[provider] == nil {
		s.slots[provider] = make(chan struct{}, callsAtOnce)
	}
	slot := s.slots[provider]
	s.mu.Unlock()
	select {
	case slot <- struct{}{}:
		return func() { <-slot }, nil
	case <-ctx.Done():
		return nil, fault.New(fault.Unavailable, "%d calls of identity provider %s are under way", callsAtOnce,
			provider)
	}
}

// call asks the provider once, and stores what it answers.
func (s *SignIns) call(
	ctx context.Context, term store.Term, view *state.View, provider string, in *iapmeshv1.SignIn,
) error {
	asking, cancel := context.WithTimeout(ctx, callFor)
	defer cancel()
	done, err := s.admitCall(asking, provider)
	if err != nil {
		return err
	}
	defer done()
	// While it waited, another leader may have begun to ask.
	if now, _ := s.cfg.Leading(); now != term {
		return fault.New(fault.Unavailable, "this node does not lead any more")
	}
	began := s.cfg.Now()
	answer, err := s.cfg.Provider.Refresh(asking, view, in.Identity.Subject, in.RefreshToken)
	s.metrics.asked(provider, err)
	switch {
	case fault.Is(err, fault.Unauthenticated):
		s.cfg.Logger.Info("an identity provider ended a sign-in", "provider", provider, "subject",
			in.Identity.Subject,
			"session_id", in.SessionId, "reason", err)
		return errors.Join(ErrOver, s.delete(ctx, term, in.SessionId))
	case err != nil && answer.RefreshToken != "": // the old token is used up
		next := proto.CloneOf(in)
		next.RefreshToken = answer.RefreshToken
		return errors.Join(err, s.storeAnswer(ctx, term, view, next, in.Identity))
	case err != nil:
		s.pause(provider, err)
		return err
	}
	next := proto.CloneOf(in)
	next.Identity, next.RefreshToken, next.CheckedAt = IdentityProto(answer.Identity), answer.RefreshToken,
		state.Stamp(began)
	if next.RefreshToken == in.RefreshToken && proto.Equal(next.Identity, in.Identity) {
		s.mu.Lock()
		s.checked[in.SessionId] = began // a new leader asks once more: that costs less than a write for each call
		s.mu.Unlock()
		return nil
	}
	return s.storeAnswer(ctx, term, view, next, in.Identity)
}

// revoke revokes the refresh token of a sign-in that has ended at its provider. It does so in the background
// and tries only once, because the mesh does not use the token any more.
func (s *SignIns) revoke(ctx context.Context, view *state.View, in *iapmeshv1.SignIn) {
	if in.RefreshToken == "" {
		return
	}
	s.calls.Go(func() {
		ctx, cancel := context.WithTimeout(context.WithoutCancel(ctx), callFor)
		defer cancel()
		provider := IdentityOf(in.Identity).Provider()
		done, err := s.admitCall(ctx, provider)
		if err == nil {
			defer done()
			err = s.cfg.Provider.Revoke(ctx, view, in.Identity.Subject, in.RefreshToken)
		}
		if err != nil {
			s.cfg.Logger.Info("a refresh token was not revoked at its identity provider", "provider", provider,
				"session_id", in.SessionId, "error", err)
		}
	})
}

func (s *SignIns) pause(provider string, err error) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if now := s.cfg.Now(); !now.Before(s.paused[provider]) {
		s.cfg.Logger.Warn("an identity provider does not answer: sessions continue for session.offline",
			"provider", provider, "error", err)
	}
	s.paused[provider] = s.cfg.Now().Add(pauseFor)
}

// storeAnswer writes a refresh token that replaces the last one: if it were lost, the provider would take the
// old one for stolen. If another node leads by now, it gets the token.
func (s *SignIns) storeAnswer(
	ctx context.Context, term store.Term, view *state.View, in *iapmeshv1.SignIn, was *iapmeshv1.UserIdentity,
) error {
	ctx, cancel := context.WithTimeout(ctx, handOverFor)
	defer cancel()
	for {
		err := s.write(ctx, term, view, in, was)
		if err == nil {
			return nil
		}
		if now, _ := s.cfg.Leading(); now != term {
			if err = s.cfg.HandOver(ctx, in); err == nil {
				return nil
			}
		}
		select {
		case <-ctx.Done():
			s.cfg.Logger.Warn("a refresh token could not be stored: its user has to sign in again",
				"session_id", in.SessionId, "error", err)
			return err
		case <-time.After(100 * time.Millisecond):
		}
	}
}
