package keyring

import (
	"iter"
	"slices"
	"time"

	"github.com/iapmesh/iapmesh/internal/revision"
)

// BelongsTo reports whether the node qualifies for a recipient group, assuming that the node is trusted.
// Control nodes belong to all groups (docs/decisions/0002).
func (n *Node) BelongsTo(group string) bool {
	switch {
	case n.HasRole(RoleControl):
		return true
	case group == GroupGossip:
		return !n.Private
	case group == GroupProxies:
		return !n.Private && n.HasRole(RoleProxy)
	}
	region, selector := RegionOfGroup(group)
	return region != "" && n.Region == region && n.RouteSelector == selector && n.HasRole(RoleProxy)
}

// LeftInOrder reports whether the node left with no suspicion of compromise. This excludes a control node
// that was left behind by a recovery, because that node was lost and could be in anyone's hands.
func (n *Node) LeftInOrder() bool { return n.State == NodeLeft && n.Reason != ReasonLeftBehind }

// DistrustedAt returns the last time that the mesh stopped trusting a past or present member of the recipient
// group, or a provisioning key that such members joined with. It returns the zero time if that never
// happened. A node that left at or before this time gets no grace period before the group's secrets are
// replaced.
func (s *Snapshot) DistrustedAt(group string) (last time.Time) {
	for at := range s.lossesOfTrust(group) {
		if at.After(last) {
			last = at
		}
	}
	return last
}

// DistrustedRevision is like DistrustedAt, but returns a revision. It returns zero if none of the events has
// a revision.
func (s *Snapshot) DistrustedRevision(group string) (last revision.Revision) {
	for _, at := range s.lossesOfTrust(group) {
		if last.Before(at) {
			last = at
		}
	}
	return last
}

// lossesOfTrust yields the time and revision of each revocation or quarantine that DistrustedAt considers.
func (s *Snapshot) lossesOfTrust(group string) iter.Seq2[time.Time, revision.Revision] {
	return func(yield func(time.Time, revision.Revision) bool) {
		for _, n := range s.DistrustedNodes() {
			if n.BelongsTo(group) && !yield(n.StateSince, n.StateRevision) {
				return
			}
		}

		for _, k := range s.Keys {
			cascades := k.Cascade == CascadeQuarantine || k.Cascade == CascadeKill
			if cascades && k.Uses > 0 && k.admitsTo(group) && !yield(k.RevokedAt, k.CascadeRevision) {
				return
			}
		}
	}
}

// admitsTo reports whether a node that joins with the key can belong to a recipient group.
func (k *Key) admitsTo(group string) bool {
	region, _ := RegionOfGroup(group)
	if len(k.Regions) > 0 && !slices.Contains(k.Regions, region) {
		region = k.Regions[0]
	}
	n := Node{Roles: k.Grants, Region: region, RouteSelector: k.RouteSelector, Private: k.Private}
	return n.BelongsTo(group)
}
