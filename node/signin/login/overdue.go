package login

import (
	"context"
	"errors"
	"maps"
	"sync"
	"time"

	"github.com/iapmesh/iapmesh/node/signin/offline"
	"github.com/iapmesh/iapmesh/node/signin/session"
	"github.com/iapmesh/iapmesh/node/state"
)

// While the leader is unreachable, active users keep their access, but a sign-in that was already overdue for
// a recheck is never revived. Idle sign-ins are not rechecked with the provider, so the account may have been
// disabled long before the outage (docs/decisions/0099).

// overdue reports whether a client's sign-in was already due for a recheck with the provider when this proxy
// lost contact with the leader. If that time is unknown, it uses the current time.
func (l *Login) overdue(view *state.View, e evidence) bool {
	age, _ := l.cfg.LeaderSilence()
	s, lostAt := e.session, l.cfg.Now().Add(-age)

	// An active client can hold a token that was issued without a recheck during an earlier outage. Compare the
	// token's expiry directly, because e.valid stays true for a while after expiry to allow for clock skew.
	if e.valid && lostAt.Before(s.Expires) {
		return false
	}

	recheck := time.Duration(view.Config.SessionTimesOf(s.Identity.Provider()).Recheck)
	return !lostAt.Before(l.confirmations.lastCheck(s, lostAt).Add(recheck))
}

// maySkipCheck reports whether a sign-in can continue without a recheck after the call to the leader failed
// with leaderErr.
func (l *Login) maySkipCheck(ctx context.Context, view *state.View, e evidence, leaderErr error) bool {
	switch {
	case !l.overdue(view, e):
		return true
	case e.session.Binding.NoRefreshToken: // not even the leader renews such a sign-in after session.recheck
		return false
	case errors.Is(leaderErr, errUndelivered): // there has been no leader since the user signed in
		return true
	}
	return l.client.IsDown(ctx, view, e.session.Identity.Provider())
}

// confirmations caches the provider checks that the leader has reported to this proxy. A client's own
// evidence can be much older: for example, the CLI gets no new statement while its SSH connection is being
// renewed. At worst, losing an entry makes the user sign in again.
type confirmations struct {
	mu        sync.Mutex
	bySession map[string]confirmedCheck
	pruned    time.Time
}

type confirmedCheck struct {
	checkedAt, receivedAt, keepUntil time.Time
}

// note records when the provider last confirmed a session that the leader has just renewed.
func (c *confirmations) note(view *state.View, s *session.Session, now time.Time) {
	c.mu.Lock()
	defer c.mu.Unlock()

	if now.Sub(c.pruned) > pruneRenewal {
		maps.DeleteFunc(c.bySession, func(_ string, old confirmedCheck) bool { return now.After(old.keepUntil) })
		c.pruned = now
	}

	old, known := c.bySession[s.ID]
	if s.CheckedAt.After(old.checkedAt) && (known || len(c.bySession) < maxRenewals) {
		times := view.Config.SessionTimesOf(s.Identity.Provider())
		c.bySession[s.ID] = confirmedCheck{s.CheckedAt, now, offline.Deadline(times, s.SignedInAt, s.CheckedAt)}
	}
}

// lastCheck returns when the provider last confirmed a session's sign-in. It ignores a check that arrived
// after viewTime, because that check may have changed the user's groups, and the view may lack the resulting
// offline.Cutoff.
func (c *confirmations) lastCheck(s *session.Session, viewTime time.Time) time.Time {
	c.mu.Lock()
	defer c.mu.Unlock()

	if known := c.bySession[s.ID]; known.checkedAt.After(s.CheckedAt) && known.receivedAt.Before(viewTime) {
		return known.checkedAt
	}
	return s.CheckedAt
}
