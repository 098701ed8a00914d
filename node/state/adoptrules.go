package state

import (
	"maps"
	"time"

	"github.com/iapmesh/iapmesh/internal/revision"
	"github.com/iapmesh/iapmesh/keyring"
)

// AdoptRules authorizes users by a newer view of the same mesh, until the store catches up with that view or
// DropRules is called. It is for a control node that copies the state from another control node. Together
// with AdoptRevocations, it makes the node's decisions as current as the copy.
func (s *Source) AdoptRules(newer *View) {
	s.publishing.Lock()
	defer s.publishing.Unlock()
	if newer.Problem != nil || s.followed == nil || newer.Revision.Epoch != s.followed.Revision.Epoch {
		return
	}
	if s.rules != nil && !s.rules.Revision.Before(newer.Revision) {
		return
	}

	s.rules = newer
	s.republish()
	s.rulesAt.Store(&newer.Revision)
}

// DropRules undoes AdoptRules. Call it once the store is current again.
func (s *Source) DropRules() {
	s.publishing.Lock()
	defer s.publishing.Unlock()
	s.rulesAt.Store(nil)
	if s.rules != nil {
		s.rules = nil
		s.republish()
	}
}

// NewAdoptedFreshness returns a Freshness that tracks the age of the views passed to source.AdoptRules.
func NewAdoptedFreshness(source *Source, now func() time.Time) *Freshness {
	return &Freshness{now: now, revision: func() revision.Revision {
		if at := source.rulesAt.Load(); at != nil {
			return *at
		}
		return revision.Revision{}
	}}
}

// withRulesOf returns v with the parts of newer that a proxy needs to authorize and forward requests. It
// returns v unchanged unless newer, which may be nil, is ahead of v in the same epoch.
func (v *View) withRulesOf(newer *View) *View {
	if newer == nil || newer.Revision.Epoch != v.Revision.Epoch || !v.Revision.Before(newer.Revision) {
		return v
	}

	next := v.amended(func(c *keyring.Contents) {
		k := newer.Keyring
		c.SigningKeys, c.Groups, c.Secrets = k.SigningKeys, k.Groups, k.Secrets

		// A copy has trimmed records of nodes and keys, so prefer the store's records.
		c.Nodes, c.Keys = withAdded(c.Nodes, k.Nodes), withAdded(c.Keys, k.Keys)
	})
	next.Config, next.nameIDs = newer.Config, newer.nameIDs
	next.requests, next.cutoffs, next.deviceCRLs = newer.requests, newer.cutoffs, newer.deviceCRLs
	return next
}

// withAdded returns the records of known, and the records that only newer has.
func withAdded[T any](known, newer map[string]*T) map[string]*T {
	merged := make(map[string]*T, len(newer))
	maps.Copy(merged, newer)
	maps.Copy(merged, known)
	return merged
}
