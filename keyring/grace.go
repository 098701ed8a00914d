package keyring

import (
	"iter"
	"slices"
	"time"

	"github.com/iapmesh/iapmesh/internal/revision"
)

// BelongsTo reports whether the node is a member of a recipient group while it is trusted. Control nodes
// belong to all groups (docs/decisions/0002).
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

// LeftInOrder reports whether the node has left without any doubt about it. A control node that a recovery
// has left behind was lost, and nobody knows who has it.
func (n *Node) LeftInOrder() bool { return n.State == NodeLeft && n.Reason != ReasonLeftBehind }

// DistrustedAt is when the mesh last stopped trusting a node that was ever a member of a recipient group, or
// a key with which such nodes have joined; zero if it never did. No departure until then has a grace.
func (s *Snapshot) DistrustedAt(group string) (last time.Time) {
	for at := range s.lossesOfTrust(group) {
		if at.After(last) {
			last = at
		}
	}
	return last
}

// DistrustedRevision is DistrustedAt as a revision; zero if no such event has one.
func (s *Snapshot) DistrustedRevision(group string) (last revision.Revision) {
	for _, at := range s.lossesOfTrust(group) {
		if last.Before(at) {
			last = at
		}
	}
	return last
}

// lossesOfTrust yields the time and the revision of each event that counts for DistrustedAt.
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
