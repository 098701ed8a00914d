package signins

import (
	"context"
	"errors"
	"slices"
	"time"

	"github.com/iapmesh/iapmesh/cluster/store"
	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/keyring"
)

// EndEarlier ends the sign-ins that a user who signs out began before, in the same browser. Each visit at the
// provider begins a new one, and the browser names only the last few. Cookies of other hosts, command lines
// and MCP clients would go on with the others. Call it before End. revoke revokes one session.
func (s *SignIns) EndEarlier(ctx context.Context, id string, revoke func(id string) error) error {
	term, _, err := s.leading()
	if err != nil {
		return err
	}
	view := s.cfg.Views.Load()
	if view == nil || view.Config.Settings == nil {
		return nil // nobody can sign in
	}
	if err := s.count(ctx); err != nil {
		return err
	}
	var ended []string
	var failed error
	for _, other := range s.earlier(id) {
		in, err := s.read(ctx, view, other)
		if fault.Is(err, fault.NotFound) {
			continue
		} else if err != nil {
			return err
		}
		// One that cannot be checked has no valid token after recheck. Its connections end with its successor.
		recheck := time.Duration(view.Config.SessionTimesOf(knownOf(in).provider()).Recheck)
		now := s.cfg.Now()
		if !holds(view, in, now) || tokenOf(in) == "" && now.Sub(s.checkedAt(in)) > recheck+keyring.Skew {
			continue
		}
		if failed == nil {
			failed = revoke(other)
		}
		s.revoke(ctx, view, in)
		ended = append(ended, other) // also without a revocation: then it gets no new tokens
	}
	for batch := range slices.Chunk(ended, store.MaxOps/2) { // each with its grants
		if err := s.delete(ctx, term, batch...); err != nil {
			return errors.Join(failed, err)
		}
	}
	return failed
}

// earlier returns the other sign-ins of the same user and browser that did not begin later.
func (s *SignIns) earlier(id string) []string {
	s.mu.Lock()
	defer s.mu.Unlock()
	own := s.known.of[id]
	if own.browser == "" {
		return nil
	}
	return slices.DeleteFunc(slices.Clone(s.known.ids[own.subject]), func(other string) bool {
		k := s.known.of[other]
		return other == id || k.browser != own.browser || k.follows(own)
	})
}
