package signins

import (
	"errors"
	"fmt"
	"time"

	"github.com/iapmesh/iapmesh/internal/fault"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// failure describes a check in which the provider neither confirmed nor rejected the sign-in.
type failure struct {
	err   error
	until time.Time // when the check may be retried
	// answerLost is true if the provider may have rotated the refresh token without our knowledge.
	answerLost bool
}

// outage is a provider's last failure. It is cleared when the provider confirms or rejects any sign-in.
type outage struct {
	failure
	subject string
	several bool // whether the checks of more than one account have failed
	all     bool // whether all of the provider's checks are paused until failure.until
}

// blamesProvider reports whether the failure is attributed to the provider, rather than to one account.
func (o outage) blamesProvider() bool { return o.several || affectsAllUsers(o.err) }

// sharedError is implemented by Provider errors that may be independent of the user, such as a rejected
// client secret.
type sharedError interface {
	error
	AffectsAllUsers() bool
}

// affectsAllUsers reports whether err shows that the state of the user's account is not the cause.
func affectsAllUsers(err error) bool {
	_, limited := retryAfter(err)
	shared, ok := errors.AsType[sharedError](err)
	return limited || errors.Is(err, ErrNoAnswer) || ok && shared.AffectsAllUsers()
}

// paused returns an error if the sign-in must not be checked right now. The caller holds s.mu.
func (s *SignIns) paused(provider, id string) error {
	if moving(s.cfg.Views.Load()) {
		return errMoving
	}

	now := s.cfg.Now()
	if f := s.failed[id]; now.Before(f.until) {
		return f.err
	}
	if o := s.outages[provider]; o.all && now.Before(o.until) {
		return o.err
	}
	return nil
}

// noteResult records the result of a check, and returns the sign-in's previous failure, if any. An error
// response pauses only that sign-in's checks; otherwise one user could prevent the detection of other users'
// disabled accounts. Rate limits are handled by the pacer. accessEnds is when the sign-in stops getting
// tokens unless a check succeeds.
func (s *SignIns) noteResult(
	provider string, in *iapmeshv1.SignIn, accessEnds time.Time, err error,
) (previous failure) {
	s.mu.Lock()
	defer s.mu.Unlock()

	subject := in.Identity.Subject
	previous = s.failed[in.SessionId]
	if err == nil || fault.Is(err, fault.Unauthenticated) {
		delete(s.failed, in.SessionId)
		delete(s.outages, provider)
		delete(s.accounts, subject)
		return previous
	}

	pause, limited := retryAfter(err)
	if !limited {
		pause = pauseFor
	}
	now, last := s.cfg.Now(), s.outages[provider]
	f := failure{err, now.Add(pause), previous.answerLost || errors.Is(err, ErrNoAnswer)}
	s.failed[in.SessionId] = f
	if limited && s.queues[provider].paused() || errors.Is(err, errInterrupted) {
		return previous
	}

	another := last.err != nil && last.subject != subject
	o := outage{failure: f, subject: subject, several: last.several || another,
		all: errors.Is(err, ErrNoAnswer) && errors.Is(last.err, ErrNoAnswer) && (last.all || another)}
	s.outages[provider] = o
	if !o.blamesProvider() {
		s.noteFailingAccount(in, f, accessEnds, last.err == nil)
		return previous
	}

	// The previous failure turns out to have been the start of an outage.
	if !s.accounts[last.subject].persistent {
		delete(s.accounts, last.subject)
	}
	if !now.Before(last.until) || !last.blamesProvider() {
		s.cfg.Logger.Warn("an identity provider does not answer: sessions continue for session.offline",
			"provider", provider, "subject", subject, "error", err)
	}
	return previous
}

func (s *SignIns) noteLostAnswer(id string) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.failed[id] = failure{answerLost: true}
}

func (s *SignIns) forgetFailure(id string) {
	s.mu.Lock()
	defer s.mu.Unlock()
	delete(s.failed, id)
}

// providerTrouble describes why a provider's checks are failing or delayed, or returns "" if they are not.
// The caller holds s.mu.
func (s *SignIns) providerTrouble(provider string) string {
	const effect = "sessions continue for session.offline, and then users must sign in again"

	if o := s.outages[provider]; o.blamesProvider() && s.cfg.Now().Before(o.until) {
		checks := "checks"
		if !o.several {
			checks += " of " + o.subject
		}
		return fmt.Sprintf("is not responding to the leader's %s (%.400s): %s", checks, o.err, effect)
	}
	if cause, pending := s.queues[provider].delay(); cause != "" {
		return fmt.Sprintf("%s, so the leader's checks are delayed (%d pending): unchecked %s. Raise the "+
			"provider's limits, or session.recheck", cause, pending, effect)
	}
	return ""
}
