package signins

import (
	"context"
	"errors"
	"slices"
	"time"

	"github.com/iapmesh/iapmesh/cluster/store"
	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node/signin/internal/sessionid"
)

// EndEarlier ends a browser's other sign-ins, for all of its accounts, when its user signs out. Each visit to
// the provider starts a new sign-in, and the cookies of other hosts, CLIs and MCP clients may still use any
// of them. Call it after revoking the given session and before calling End. It calls revoke for each session
// that must be revoked.
func (s *SignIns) EndEarlier(ctx context.Context, id string, revoke func(id string) error) error {
	term, _, err := s.leading()
	if err != nil {
		return err
	}

	view := s.cfg.Views.Load()
	if view == nil || view.Config.Settings == nil {
		return nil // without settings, there can be no sign-ins
	}

	if err := s.ensureLoaded(ctx); err != nil {
		return err
	}

	signedOutAt := view.Revision
	if r := view.Keyring.Revocations[keyring.RevokeSession][id]; r != nil && !r.Revision.IsZero() {
		signedOutAt = r.Revision
	} else {
		signedOutAt.Index++
	}
	if err := s.writeTombstones(ctx, view, signedOutAt, browserName(id)); err != nil {
		return err
	}

	// A sign-out's revocation expires while the browser's tokens can still be renewed offline, so commit a
	// cutoff too.
	if err := s.cutOffEnded(ctx, sessionid.Browser(id)); err != nil {
		return err
	}

	var ended []string
	var failed error
	for _, other := range s.othersOfBrowser(id) {
		in, err := s.read(ctx, view, other)
		if fault.Is(err, fault.NotFound) {
			continue
		} else if err != nil {
			return err
		}

		if !sessionid.SameBrowser(id, other) {
			if err := s.cutOffEnded(ctx, other); err != nil {
				return err
			}
		}

		// A sign-in without a refresh token has no valid session token after session.recheck. Its connections are
		// closed when its successor ends.
		recheck := time.Duration(view.Config.SessionTimesOf(knownOf(in).provider()).Recheck)
		now := s.cfg.Now()
		stale := tokenOf(in) == "" && now.Sub(s.checkedAt(in)) > recheck+keyring.Skew
		if isTerminated(view, in, now) || stale && s.hasSuccessor(knownOf(in)) {
			continue
		}

		if failed == nil {
			failed = revoke(other)
		}
		if failed != nil && sessionid.SameBrowser(id, other) {
			continue // the proxy retries, and must find this sign-in again
		}

		s.revoke(ctx, view, in)
		// Delete the sign-in even if the revocation failed, so that it gets no new tokens.
		ended = append(ended, other)
	}

	for batch := range slices.Chunk(ended, store.MaxOps/2) { // each sign-in also deletes its grants record
		if err := s.delete(ctx, term, batch...); err != nil {
			return errors.Join(failed, err)
		}
	}
	return failed
}

// othersOfBrowser returns the other sign-ins of a session's browser.
func (s *SignIns) othersOfBrowser(id string) []string {
	s.mu.Lock()
	defer s.mu.Unlock()
	ids := s.known.ids(browserName(id))

	// A sign-in that an older release stored may have no browser in its ID. SignIn.browser links those.
	own := s.known.of[id]
	for _, other := range s.known.ids(own.subject) {
		if k := s.known.of[other]; own.browser != "" && k.browser == own.browser && !k.follows(own) {
			ids = append(ids, other)
		}
	}

	slices.Sort(ids)
	return slices.DeleteFunc(slices.Compact(ids), func(other string) bool { return other == id })
}

// hasSuccessor reports whether the same user has signed in again in the same browser.
func (s *SignIns) hasSuccessor(k known) bool {
	s.mu.Lock()
	defer s.mu.Unlock()
	return slices.ContainsFunc(s.known.ids(k.subject), func(id string) bool { return s.known.of[id].follows(k) })
}
