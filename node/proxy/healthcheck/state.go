// Package healthcheck is the health model for upstreams (docs/decisions/0113-one-health-model.md). Passive
// observations of user requests and the results of active checks feed one state machine, State, which is
// tracked for three kinds of subject:
//
//	subject               question                     type
//	address               Can it be reached?           Address
//	address and Host      Does it serve HTTP?          Route
//	address and account   Can the mesh log in there?   probe.Monitor in node/proxy/gateway/probe
//
// Only an Address ejects an upstream from load balancing. The other subjects only raise warnings. Users can
// provoke an error response or a failed login, so a passive observation makes those subjects at most Suspect,
// and an active check must confirm the failure. Recording a success for a healthy subject takes no lock.
//
// Connections and load balancing are handled by node/proxy/upstream, and requests are built by node/proxy.
package healthcheck

import (
	"errors"
	"strings"
	"sync"
	"sync/atomic"
	"time"
)

// Status is the health status of a subject.
type Status uint32

// The possible values of Status.
const (
	Unknown   Status = iota // there is no evidence yet
	Healthy                 // the last observation or check succeeded
	Suspect                 // a failure was observed, but is not confirmed
	Unhealthy               // a failure is confirmed
)

// Failure describes why a subject is Unhealthy. It is the zero value for any other status.
type Failure struct {
	Since time.Time // when the subject became Unhealthy
	Err   error     // the latest cause
}

const maxFailure = 512 // bytes

// Reportable returns the failure with its message truncated and converted to valid UTF-8. Part of the message
// may come from the application, and one invalid string would block a node's entire report.
func (f Failure) Reportable() Failure {
	if f.Err != nil {
		text := f.Err.Error()
		f.Err = errors.New(strings.ToValidUTF8(text[:min(len(text), maxFailure)], "?"))
	}
	return f
}

// State is the health of one subject. The zero value is Unknown. It is safe for concurrent use.
type State struct {
	status atomic.Uint32

	mu      sync.Mutex // guards failure and serializes changes to status
	failure Failure
}

// Status returns the current status.
func (s *State) Status() Status { return Status(s.status.Load()) }

// NeedsCheck reports whether the subject is Suspect or Unhealthy.
func (s *State) NeedsCheck() bool { return s.Status() >= Suspect }

// Failure returns why the subject is Unhealthy.
func (s *State) Failure() Failure {
	if s.Status() != Unhealthy {
		return Failure{}
	}

	s.mu.Lock()
	defer s.mu.Unlock()
	return s.failure
}

// Pass makes the subject Healthy, and returns its previous status.
func (s *State) Pass() Status { return s.clear(Healthy) }

// Reset makes the subject Unknown, and returns its previous status.
func (s *State) Reset() Status { return s.clear(Unknown) }

func (s *State) clear(next Status) Status {
	if s.Status() == next {
		return next
	}

	s.mu.Lock()
	defer s.mu.Unlock()
	s.failure = Failure{}
	return Status(s.status.Swap(uint32(next)))
}

// Suspect records an unconfirmed failure. An Unhealthy subject stays Unhealthy.
func (s *State) Suspect() {
	if s.NeedsCheck() {
		return
	}

	s.mu.Lock()
	defer s.mu.Unlock()
	if !s.NeedsCheck() {
		s.status.Store(uint32(Suspect))
	}
}

// Fail makes the subject Unhealthy, and returns its previous status.
func (s *State) Fail(err error, now time.Time) Status {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.fail(err, now)
}

// Confirm is like Fail, for a check that follows up on a suspected failure. It does nothing if a user was
// served successfully while the check ran.
func (s *State) Confirm(err error, now time.Time) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.NeedsCheck() {
		s.fail(err, now)
	}
}

func (s *State) fail(err error, now time.Time) Status {
	if s.Status() != Unhealthy {
		s.failure.Since = now
	}
	s.failure.Err = err
	return Status(s.status.Swap(uint32(Unhealthy)))
}
