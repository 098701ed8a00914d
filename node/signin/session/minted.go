package session

import (
	"iter"
	"time"

	"github.com/iapmesh/iapmesh/node/state"
)

// Minted counts the live sessions per minting node ID. It includes sessions with an open entry and sessions
// from recent, such as Verifier.Sessions, if they are still valid in the view. It is meant for reports, never
// for the request path. It blocks requests no longer than Recheck does.
func (l *Live) Minted(view *state.View, recent iter.Seq[*Session]) map[string]int {
	c := l.checker(view)
	distinct := map[string]map[string]bool{}
	count := func(s *Session) {
		if unrevoked(c.view, s, c.partial) != nil || c.membershipOf(s.KID).err != nil {
			return
		}
		if distinct[s.MintingNode] == nil {
			distinct[s.MintingNode] = map[string]bool{}
		}
		distinct[s.MintingNode][s.ID] = true
	}

	for _, o := range l.snapshot() {
		if o.Session != nil {
			count(o.Session)
		}
	}
	for s := range recent {
		count(s)
	}

	out := map[string]int{}
	for node, sessions := range distinct {
		out[node] = len(sessions)
	}
	return out
}

// Sessions yields the unexpired sessions that were verified within the last d, for use with Live.Minted. It
// may yield duplicates.
func (v *Verifier) Sessions(d time.Duration) iter.Seq[*Session] {
	now := v.now()
	since := now.Add(-d)
	return func(yield func(*Session) bool) {
		for e := range v.cache.All {
			at := e.Value.permission.Load()
			if !e.UsedSince(since) || !now.Before(e.Deadline) || at == nil || at.session == nil {
				continue
			}
			if !yield(at.session) {
				return
			}
		}
	}
}
