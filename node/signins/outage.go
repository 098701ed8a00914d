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
	all     bool // whether all of the provider's checks are paused until failure.until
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
// disabled accounts. Rate limits are handled by the pacer.
func (s *SignIns) noteResult(provider string, in *iapmeshv1.SignIn, err error) (previous failure) {
	s.mu.Lock()
	defer s.mu.Unlock()

	previous = s.failed[in.SessionId]
	if err == nil || fault.Is(err, fault.Unauthenticated) {
		delete(s.failed, in.SessionId)
		delete(s.outages, provider)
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

	if !now.Before(last.until) {
		s.cfg.Logger.Warn("an identity provider does not answer: sessions continue for session.offline",
			"provider", provider, "error", err)
	}
	s.outages[provider] = outage{f, in.Identity.Subject, errors.Is(err, ErrNoAnswer) &&
		errors.Is(last.err, ErrNoAnswer) && (last.all || last.subject != in.Identity.Subject)}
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

	if o := s.outages[provider]; s.cfg.Now().Before(o.until) {
		return fmt.Sprintf("is not responding to the leader's checks (%.400s): %s", o.err, effect)
	}
	if cause, pending := s.queues[provider].delay(); cause != "" {
		return fmt.Sprintf("%s, so the leader's checks are delayed (%d pending): unchecked %s. Raise the "+
			"provider's limits, or session.recheck", cause, pending, effect)
	}
	return ""
}
