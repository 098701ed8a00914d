package signins

import (
	"context"
	"errors"
	"time"

	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/types/known/timestamppb"

	"github.com/iapmesh/iapmesh/cluster/store"
	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/internal/wait"
	"github.com/iapmesh/iapmesh/keyring"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// A rotated refresh token exists only in this process until it is stored, and the provider treats reuse of
// the old token as theft. The code in this file preserves the new token across failed commits and leader
// changes.

const (
	storeFor        = 30 * time.Minute // total time allowed for storing a provider's response
	storeAttemptFor = 30 * time.Second
	announceWithin  = time.Second        // how long a new leader waits before its first provider call
	maxStoreBackoff = announceWithin / 2 // short enough that a new leader gets the token before its first call
)

var errCheckedElsewhere = fault.New(fault.Unavailable, "the previous leader is still checking the sign-in")

// storeAnswer replaces the sign-in old with next, retrying on failure. If leadership has changed, it hands
// next over to the new leader. It returns ErrOver if the sign-in ended during the provider call.
func (s *SignIns) storeAnswer(ctx context.Context, term store.Term, old, next *iapmeshv1.SignIn) error {
	ctx, cancel := context.WithTimeout(ctx, storeFor)
	defer cancel()

	for backoff := 100 * time.Millisecond; ; backoff = min(2*backoff, maxStoreBackoff) {
		err := s.tryToStore(ctx, term, old, next)
		if err == nil || errors.Is(err, ErrOver) {
			return err
		}

		if fault.Is(err, fault.Invalid) || wait.Sleep(ctx, backoff) != nil {
			s.cfg.Logger.Warn("a refresh token could not be stored: its user has to sign in again",
				"session_id", old.SessionId, "error", err)
			s.noteLostAnswer(old.SessionId)
			return err
		}
	}
}

func (s *SignIns) tryToStore(ctx context.Context, term store.Term, old, next *iapmeshv1.SignIn) error {
	ctx, cancel := context.WithTimeout(ctx, storeAttemptFor)
	defer cancel()

	if current, _ := s.cfg.Leading(); current != term {
		// The new leader accepts only a sign-in with a later CheckedAt. Advance it even if the rest of the check
		// failed, because the token is new.
		if checked := old.CheckedAt.AsTime(); !next.CheckedAt.AsTime().After(checked) {
			next = proto.CloneOf(next)
			next.CheckedAt = timestamppb.New(checked.Add(time.Nanosecond))
		}
		return s.cfg.HandOver(ctx, next)
	}

	view := s.cfg.Views.Load()
	if sharesToken(view, next, next.NodeId) {
		if err := s.shared.add(ctx, term, next, nil); err != nil {
			return err
		}
	}
	if _, err := s.readToRenew(ctx, view, old.SessionId); err != nil {
		if errors.Is(err, ErrOver) && tokenOf(next) != tokenOf(old) {
			s.revoke(ctx, view, next)
		}
		return err
	}
	return s.write(ctx, term, view, next, old.Identity)
}

// announceCall watches for a leader change during a provider call, until ctx is done. On a change, it sends
// the unchanged sign-in to the new leader, which then waits for the call's result. This is needed because a
// slow call can outlast announceWithin.
func (s *SignIns) announceCall(ctx context.Context, term store.Term, in *iapmeshv1.SignIn) {
	for wait.Sleep(ctx, maxStoreBackoff) == nil {
		if current, _ := s.cfg.Leading(); current != term && s.cfg.HandOver(ctx, in) == nil {
			return
		}
	}
}

// awaitAnnouncements blocks until the previous leader has had time to announce its in-flight provider calls.
//
// A former leader hands in-flight calls over to its successor, because recording each call in advance would
// double the number of commits.
func (s *SignIns) awaitAnnouncements(ctx context.Context) error {
	_, since := s.cfg.Leading()
	tenure := max(s.cfg.Now().Sub(since), 0)
	if tenure < announceWithin && wait.Sleep(ctx, announceWithin-tenure) != nil {
		return errNewLeader
	}
	return nil
}

// handedOver reports whether a sign-in was sent by a previous leader. NodeId is set only on sign-ins that
// have already been stored.
func handedOver(from *keyring.Node, in *iapmeshv1.SignIn) bool {
	return from.HasRole(keyring.RoleControl) && in.NodeId != ""
}

// awaitPreviousLeader postpones the checks of a sign-in that the previous leader is still checking (see
// announceCall).
func (s *SignIns) awaitPreviousLeader(id string) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.failed[id] = failure{err: errCheckedElsewhere, until: s.cfg.Now().Add(callFor), answerLost: true}
}

// inheritedCheck reports whether a sign-in's check has been due since before this node became the leader. The
// previous leader may then have used the refresh token, and crashed before it could store the answer.
func (s *SignIns) inheritedCheck(in *iapmeshv1.SignIn) bool {
	_, since := s.cfg.Leading()
	recheck := time.Duration(s.cfg.Views.Load().Config.SessionTimesOf(knownOf(in).provider()).Recheck)

	s.mu.Lock()
	defer s.mu.Unlock()
	return s.checked[in.SessionId].Before(since) && since.Sub(in.CheckedAt.AsTime()) >= recheck/2
}
