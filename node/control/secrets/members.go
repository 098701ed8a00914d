package secrets

import (
	"maps"
	"slices"
	"time"

	"github.com/iapmesh/iapmesh/internal/revision"
	"github.com/iapmesh/iapmesh/keyring"
)

// DepartureDelay is how long a recipient group's key stays in use after a member's orderly departure. A
// single rotation then covers all departures in that period.
const DepartureDelay = time.Hour

// membersOf lists the nodes that must have the key of a recipient group, sorted by ID. Control nodes remain
// members of a group that no other node needs anymore. Otherwise the last node to leave could still read
// secrets that are written to the group later.
func membersOf(s *keyring.Snapshot, group string) []*keyring.Node {
	candidates := s.ControlNodes()
	if region, _ := keyring.RegionOfGroup(group); region != "" {
		candidates = append(candidates, s.ProxiesIn(region)...)
		slices.SortFunc(candidates, byID)
		candidates = slices.Compact(candidates)
	} else if group != keyring.GroupControl {
		candidates = s.TrustedNodes()
	}
	return slices.DeleteFunc(candidates, func(n *keyring.Node) bool { return !n.BelongsTo(group) })
}

// groupNames lists the recipient groups that exist or should exist.
func groupNames(s *keyring.Snapshot) []string {
	names := map[string]bool{keyring.GroupControl: true, keyring.GroupGossip: true, keyring.GroupProxies: true}
	for name := range s.Groups {
		names[name] = true
	}
	for _, region := range s.Regions() {
		for _, n := range s.ProxiesIn(region) {
			names[keyring.AssertionGroup(region, n.RouteSelector)] = true
		}
	}
	return slices.Sorted(maps.Keys(names))
}

// withoutWrap returns the nodes for which the recipient group has no wrapped key.
func withoutWrap(a *keyring.RecipientGroup, nodes []*keyring.Node) []*keyring.Node {
	have := make(map[string]bool, len(nodes))
	for _, n := range nodes {
		have[n.ID] = false
	}
	for _, w := range a.Wraps {
		if _, asked := have[w.Node]; asked {
			have[w.Node] = true
		}
	}
	return slices.DeleteFunc(slices.Clone(nodes), func(n *keyring.Node) bool { return have[n.ID] })
}

// severity classifies how a node stopped being a group member. Each level replaces at least the keys that the
// previous level replaces.
type severity int

const (
	stays       severity = iota
	leftInOrder          // keys are replaced later, with a grace period
	distrusted           // keys are replaced immediately, without a grace period
	revoked              // like distrusted, and the signing keys that the node knows are revoked
)

// severityOf classifies a node that has the key of a recipient group. The last two arguments are the results
// of Snapshot.DistrustedAt and Snapshot.DistrustedRevision.
func severityOf(n *keyring.Node, group string, distrustedAt time.Time, distrust revision.Revision) severity {
	switch {
	case n == nil || n.State == keyring.NodeRevoked:
		return revoked
	case n.Trusted() && n.BelongsTo(group):
		return stays
	case n.LeftInOrder() && !revision.MayFollow(distrust, n.StateRevision) && n.StateSince.After(distrustedAt):
		return leftInOrder
	}
	return distrusted
}

// exposure describes the former members that still know a recipient group's secrets.
type exposure struct {
	gone  []string  // former members that have the group key
	worst severity  // highest severity among the former members
	first time.Time // time of the earliest orderly departure
	// revokedAt is the last time that a current or former member was revoked since the key was created. It is
	// zero if none was.
	revokedAt time.Time
}

func exposureOf(s *keyring.Snapshot, a *keyring.RecipientGroup) (e exposure) {
	distrustedAt, distrust := s.DistrustedAt(a.Name), s.DistrustedRevision(a.Name)
	for _, w := range a.Wraps {
		n := s.Nodes[w.Node]
		is := severityOf(n, a.Name, distrustedAt, distrust)
		if is == stays {
			continue
		}
		e.gone, e.worst = append(e.gone, w.Node), max(e.worst, is)
		if is == leftInOrder && (e.first.IsZero() || n.StateSince.Before(e.first)) {
			e.first = n.StateSince
		}
	}

	for _, n := range s.DistrustedNodes() {
		if n.State == keyring.NodeRevoked && changedSinceRotation(s, n, a) && n.BelongsTo(a.Name) {
			e.revokedAt = later(e.revokedAt, n.StateSince)
		}
	}
	return e
}

// changedSinceRotation reports whether a node's state changed after the recipient group's key was created. It
// also compares timestamps, because older releases record no revision.
func changedSinceRotation(s *keyring.Snapshot, n *keyring.Node, a *keyring.RecipientGroup) bool {
	// Ignore a revision in the future, because no rotation could ever catch up with it.
	valid := n.StateRevision.Before(s.Revision)
	return valid && revision.MayFollow(n.StateRevision, a.KeyRevision) || n.StateSince.After(a.RotatedAt)
}

// distrustedSinceRotation reports whether a node was revoked or quarantined after the last rotation of a
// recipient group. That ends the grace periods that the rotation granted.
func distrustedSinceRotation(s *keyring.Snapshot, group string) bool {
	a := s.Groups[group]
	return a != nil && revision.MayFollow(s.DistrustedRevision(group), a.KeyRevision)
}

// urgent reports whether the keys must be replaced immediately, without a grace period.
func (e exposure) urgent() bool { return e.worst >= distrusted || !e.revokedAt.IsZero() }

// none reports whether the keys are known only to current members.
func (e exposure) none() bool { return e.worst == stays && !e.urgent() }

// replaceAt returns when the group's key is due for replacement because of orderly departures. It returns the
// zero time if there were none.
func (e exposure) replaceAt(a *keyring.RecipientGroup) time.Time {
	if e.first.IsZero() {
		return time.Time{}
	}
	return later(e.first, a.RotatedAt).Add(DepartureDelay)
}

func later(a, b time.Time) time.Time {
	if a.After(b) {
		return a
	}
	return b
}

// survey holds the changes that the recipient groups in a snapshot need. The leader caches the last survey,
// because most new views change neither nodes nor groups.
type survey struct {
	of     *keyring.Snapshot
	groups []groupNeeds
}

type groupNeeds struct {
	name string
	exposure
	lacksMembers bool
	inline       bool // wraps are stored in the group's own record
}

func (s *Service) survey(k *keyring.Snapshot) []groupNeeds {
	if last := s.surveyed.Load(); last != nil && k.SameNodes(last.of) && k.SameGroups(last.of) &&
		maps.Equal(k.Keys, last.of.Keys) {
		return last.groups
	}

	next := &survey{of: k}
	for _, name := range groupNames(k) {
		needs, members := groupNeeds{name: name}, len(membersOf(k, name))
		if members == 0 {
			continue
		}

		if a := k.Groups[name]; a != nil {
			needs.exposure = exposureOf(k, a)
			needs.inline = slices.ContainsFunc(a.Wraps, func(w keyring.Wrap) bool { return !w.Apart })
			members -= len(a.Wraps) - len(needs.gone)
		}
		needs.lacksMembers = members != 0
		next.groups = append(next.groups, needs)
	}

	s.surveyed.Store(next)
	return next.groups
}
