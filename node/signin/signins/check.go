package signins

import (
	"cmp"
	"context"
	"errors"
	"strings"
	"time"

	"google.golang.org/protobuf/proto"

	"github.com/iapmesh/iapmesh/cluster/store"
	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/internal/identity"
	"github.com/iapmesh/iapmesh/node/resource"
	"github.com/iapmesh/iapmesh/node/state"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

var (
	errDelayed   = providerError{fault.New(fault.Unavailable, "the identity provider has not answered yet")}
	errNewLeader = fault.New(fault.Unavailable, "this node has just begun to lead")
	errSlowStore = fault.New(fault.Unavailable, "the check of the sign-in is waiting for the storage engine")
)

// providerError marks a check that failed or was delayed because of the identity provider. Any other error is
// the mesh's own problem and must not extend an overdue sign-in (docs/decisions/0099).
type providerError struct{ error }

func (e providerError) Unwrap() error { return e.error }

// urgency describes how urgently a renewal needs the result of its provider check.
type urgency int

const (
	checkEarly    urgency = iota // session.recheck has not passed yet
	checkOverdue                 // the session continues unchecked only if the provider is slow or down
	checkRequired                // session.offline has also expired, or is about to
)

// urgencyOf returns the urgency for a sign-in that was last confirmed age ago.
func urgencyOf(times resource.SessionTimes, age time.Duration) urgency {
	switch {
	case age+2*answerWithin >= time.Duration(times.Recheck+*times.Offline):
		return checkRequired
	case age >= time.Duration(times.Recheck):
		return checkOverdue
	}
	return checkEarly
}

// checkWithProvider asks the identity provider to confirm a sign-in. Concurrent callers share one check. It
// returns ErrOver if the provider rejects the sign-in. Any other error means that the result is unknown.
//
// Unless u is checkRequired, it waits only briefly. The check continues in the background, and a later
// renewal picks up the result.
//
// An overdue sign-in can get an unchecked token only if the provider is slow. A shutdown, a slow commit or a
// proxy's short deadline makes the client retry instead.
//
// Refresh tokens also expire for harmless reasons, so after a rejection the leader revokes nothing and only
// marks the browser in the cutoff list. It skips the mark if it may have sent an already used token: when the
// check was already due under the previous leader, or when the provider's previous response was lost.
func (s *SignIns) checkWithProvider(ctx context.Context, in *iapmeshv1.SignIn, u urgency) error {
	if err := s.awaitAnnouncements(ctx); err != nil {
		return err
	}
	f, err := s.enqueueCheck(in)
	if err != nil {
		return err
	}

	select {
	case <-f.done:
		return f.err
	case <-f.timeout(ctx, u):
		if f.inStore.Load() {
			return errSlowStore
		}
		f.queue.noteDelay()
		return errDelayed
	case <-s.callContext.Done():
		return errStopping
	case <-ctx.Done():
		if time.Since(f.queuedAt) >= answerWithin/2 { // a short caller deadline is not a provider delay
			f.queue.noteDelay()
		}
		return fault.New(fault.Unavailable, "ask identity provider %s: %w", f.provider, context.Cause(ctx))
	}
}

// timeout returns a channel that fires when a renewal should stop waiting for the check, or nil.
func (f *flight) timeout(ctx context.Context, u urgency) <-chan time.Time {
	if u == checkRequired {
		return nil
	}

	full := f.queue.maxWait()
	limit := full
	if deadline, ok := ctx.Deadline(); ok {
		limit = min(limit, time.Until(deadline)*3/4) // leave time for the response to reach the proxy
	}

	// A proxy that waited through a leader election has little time left. Do not mistake that for a slow
	// provider.
	if u == checkOverdue {
		limit = max(limit, full-time.Since(f.queuedAt))
	}
	return time.After(limit)
}

// enqueueCheck returns the pending check of a sign-in, or queues a new check. The sign-in with the oldest
// confirmation goes first, because it is closest to the end of session.offline.
func (s *SignIns) enqueueCheck(in *iapmeshv1.SignIn) (*flight, error) {
	id, provider, checkedAt := in.SessionId, IdentityOf(in.Identity).Provider(), s.checkedAt(in)

	s.mu.Lock()
	defer s.mu.Unlock()
	if f := s.flights[id]; f != nil {
		return f, nil
	}
	if err := s.paused(provider, id); err != nil {
		return nil, err
	}

	f := &flight{id: id, provider: provider, queue: s.queueOf(provider), term: s.term, queuedAt: time.Now(),
		done: make(chan struct{})}
	if sharesToken(s.cfg.Views.Load(), in, in.NodeId) {
		f.sharedBy = in.Identity.Subject
	}
	err := f.queue.add(job{since: checkedAt, run: func(contended bool) {
		if f.sharedBy != "" {
			defer s.shared.checking.lock(f.sharedBy)()
		}
		f.err = s.call(s.callContext, f, contended)

		s.mu.Lock()
		defer s.mu.Unlock()
		delete(s.flights, id)
		close(f.done)
	}})
	if err != nil {
		return nil, err
	}

	s.flights[id] = f
	return f, nil
}

// startCheck marks a dequeued check as started. It returns an error if the check must no longer run.
func (s *SignIns) startCheck(f *flight) (store.Term, error) {
	term, settled, err := s.leading()
	if err != nil {
		return 0, err
	}
	if term != f.term && !settled {
		return 0, errNewLeader
	}

	s.mu.Lock()
	defer s.mu.Unlock()
	// Set started under the same lock as the migration check, because Export waits for every started check.
	f.started = true
	return term, s.paused(f.provider, f.id)
}

// refresh redeems the sign-in's token at the provider. The call cannot be retried, so its timeout starts
// here, excluding the time spent in the queue.
func (s *SignIns) refresh(
	ctx context.Context, term store.Term, f *flight, in *iapmeshv1.SignIn,
) (Answer, error) {
	ctx, cancel := context.WithTimeout(ctx, callFor)
	defer cancel()

	s.calls.Go(func() { s.announceCall(ctx, term, in) })
	if f.sharedBy != "" {
		return s.shared.refresh(ctx, term, f, in)
	}
	return s.cfg.Provider.Refresh(ctx, s.cfg.Views.Load(), in.Identity.Subject, tokenOf(in))
}

// call runs one check against the provider and stores the result.
func (s *SignIns) call(ctx context.Context, f *flight, contended bool) error {
	f.inStore.Store(true)
	term, err := s.startCheck(f)
	if err != nil {
		return err
	}

	// Read the sign-in again: while the check was queued, it may have ended or received a new refresh token.
	provider, view := f.provider, s.cfg.Views.Load()
	if view.Config.Settings == nil {
		return errNoSettings
	}
	reading, cancel := context.WithTimeout(ctx, settleFor/2)
	defer cancel()
	in, err := s.readToRenew(reading, view, f.id)
	if err != nil {
		return err
	}

	began := s.cfg.Now()
	f.inStore.Store(false)
	answer, err := s.refresh(ctx, term, f, in)
	f.inStore.Store(true)
	if postponed, ok := errors.AsType[postponedError](err); ok {
		return postponed.error
	}
	if err != nil && ctx.Err() == nil {
		err = providerError{err}
	}
	times := view.Config.SessionTimesOf(provider)
	f.queue.observe(callResult{subject: in.Identity.Subject, err: err, took: s.cfg.Now().Sub(began),
		crowded: contended, offline: time.Duration(*times.Offline)})

	next := proto.CloneOf(in)
	if err == nil {
		err = update(next, answer)
	}
	s.metrics.asked(provider, err)
	accessEnds := s.checkedAt(in).Add(time.Duration(times.Recheck + *times.Offline))
	previous := s.noteResult(provider, in, accessEnds, err)

	if fault.Is(err, fault.Unauthenticated) {
		s.cfg.Logger.Info("an identity provider ended a sign-in", "provider", provider,
			"subject", in.Identity.Subject, "session_id", in.SessionId, "reason", err,
			"after_lost_answer", previous.answerLost)
		if !previous.answerLost { // rejecting a used token does not mean that the account is disabled
			s.noteRefusal(ctx, term, in, began)
		}
		return errors.Join(ErrOver, s.endSignIn(ctx, term, in))
	}

	switch { // Save the new token even after an error, because the old token may have been consumed.
	case answer.RefreshToken == "":
	case in.ApiToken != "":
		next.ApiToken = answer.RefreshToken
	default:
		next.RefreshToken = answer.RefreshToken
	}

	switch same := proto.Equal(next, in); {
	case same && err != nil:
		return err
	case same:
		s.mu.Lock()
		// Keep the check time in memory only. An extra check by a new leader is cheaper than a write for every
		// call.
		s.checked[in.SessionId] = began
		s.mu.Unlock()
		s.setEnded(ctx, term, in.Identity.Subject, time.Time{})
		return nil
	case err == nil:
		next.CheckedAt = state.Stamp(began)
	}
	return errors.Join(err, s.storeAnswer(ctx, term, in, next))
}

// tokenOf returns the token used to check a sign-in with its provider, or "" if there is none.
//
// Only GitHub is checked with an access token, since other providers may accept an access token without
// checking the account.
func tokenOf(in *iapmeshv1.SignIn) string { return cmp.Or(in.GetRefreshToken(), in.GetApiToken()) }

var errInterrupted = fault.New(fault.Unavailable, "a call for the user's groups or address has failed")

// update applies the provider's response to a sign-in. On error, the sign-in is left unchanged.
func update(in *iapmeshv1.SignIn, answer Answer) error {
	was, now := IdentityOf(in.Identity), answer.Identity
	if was.UnverifiedEmail != "" && strings.EqualFold(now.Email, was.UnverifiedEmail) {
		// The refresh response may simply omit that the email address is unverified.
		now.Email, now.UnverifiedEmail = "", was.UnverifiedEmail
	}

	groupsLost := now.GroupsUnknown && (in.GroupsLost || !was.GroupsUnknown)
	emailLost := now.Email == "" && (in.EmailLost || was.Email != "")
	bare := func(who identity.Identity) bool {
		return who.GroupsUnknown && who.Email+who.UnverifiedEmail+who.Name == ""
	}

	lost := groupsLost || emailLost || len(now.Claims) < len(was.Claims)
	switch {
	case answer.AddressUnknown, answer.Interrupted && (lost || bare(now) && !bare(was)):
		return errInterrupted
	case bare(now) && !bare(was): // this is how Authelia reports a disabled or deleted account
		return fault.New(fault.Unauthenticated, "it no longer says anything about the user")
	}

	// Keep the last email address as unverified, so that it grants no access but still matches forbid rules.
	if now.Email+now.UnverifiedEmail == "" {
		now.UnverifiedEmail = cmp.Or(was.Email, was.UnverifiedEmail)
	}

	// A refresh is not an authentication, so keep the original details. Some providers report the refresh time
	// as the authentication time, and others omit the authentication methods.
	now.AuthTime, now.AMR, now.ACR, now.Device = was.AuthTime, was.AMR, was.ACR, was.Device
	in.Identity, in.GroupsLost, in.EmailLost = IdentityProto(now), groupsLost, emailLost
	return nil
}

// revoke asks the provider to revoke the refresh token of an ended sign-in. It runs in the background and
// tries only once, because the mesh no longer uses the token.
func (s *SignIns) revoke(ctx context.Context, view *state.View, in *iapmeshv1.SignIn) {
	if tokenOf(in) == "" {
		return
	}

	id, subject, token := in.SessionId, in.Identity.Subject, tokenOf(in)
	provider := IdentityOf(in.Identity).Provider()
	logFailure := func(err error) {
		if err != nil {
			s.cfg.Logger.Info("cannot revoke a refresh token at its identity provider", "provider", provider,
				"session_id", id, "error", err)
		}
	}

	s.mu.Lock()
	q := s.queueOf(provider)
	s.mu.Unlock()
	logFailure(q.add(job{since: s.cfg.Now(), run: func(bool) {
		ctx, cancel := context.WithTimeout(context.WithoutCancel(ctx), drainFor)
		defer cancel()
		logFailure(s.cfg.Provider.Revoke(ctx, view, subject, token))
	}}))
}
