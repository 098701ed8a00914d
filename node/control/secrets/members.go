package secrets

import (
	"maps"
	"slices"
	"time"

	"github.com/iapmesh/iapmesh/internal/revision"
	"github.com/iapmesh/iapmesh/keyring"
)

// DepartureDelay is how long a node that has left in order keeps the keys of its recipient groups. One
// rotation then serves all departures of that time.
const DepartureDelay = time.Hour

// membersOf lists the nodes that must have the key of a recipient group, sorted by id. Control nodes stay
// members of a group that no other node needs any more: otherwise the node that left last could still read
// what is written there next.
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

// groupNames lists the recipient groups that there are, and those that there should be.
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

// lacking returns those of the nodes for which a recipient group has no wrap.
func lacking(a *keyring.RecipientGroup, nodes []*keyring.Node) []*keyring.Node {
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

// severity says how a node stopped being a member. Each level replaces all that the one before does.
type severity int

const (
	stays       severity = iota
	leftInOrder          // its keys are replaced later, and with a grace
	distrusted           // at once, and without a grace
	revoked              // and the signing keys that it knows are revoked
)

// severityOf judges a node that has the key of a recipient group. The last two arguments are
// Snapshot.DistrustedAt and Snapshot.DistrustedRevision.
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

// exposure says who knows secrets of a recipient group and should not.
type exposure struct {
	gone  []string  // nodes that have its key
	worst severity  // of these
	first time.Time // of the departures in order
	// revokedAt is the last revocation since the key was made, of a node that ever was a member. Zero: none.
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

// changedSinceRotation reports whether a node got its state after a recipient group got its key. The times
// decide for changes by older releases, which record no revision.
func changedSinceRotation(s *keyring.Snapshot, n *keyring.Node, a *keyring.RecipientGroup) bool {
	// No rotation could catch up with a revision of the future.
	valid := n.StateRevision.Before(s.Revision)
	return valid && revision.MayFollow(n.StateRevision, a.KeyRevision) || n.StateSince.After(a.RotatedAt)
}

// distrustedSinceRotation reports whether a revocation or a quarantine has followed the last rotation of a
// recipient group, and so ends the graces that the rotation has granted.
func distrustedSinceRotation(s *keyring.Snapshot, group string) bool {
	a := s.Groups[group]
	return a != nil && revision.MayFollow(s.DistrustedRevision(group), a.KeyRevision)
}

// urgent reports whether the keys must be replaced at once, and without a grace.
func (e exposure) urgent() bool { return e.worst >= distrusted || !e.revokedAt.IsZero() }

// none reports whether only members know the keys.
func (e exposure) none() bool { return e.worst == stays && !e.urgent() }

// replaceAt is when departures replace the key of a group; zero if there were none.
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

// survey is what the recipient groups of a snapshot need. Most views change no node and no group, so the
// leader keeps the last one.
type survey struct {
	of     *keyring.Snapshot
	groups []groupNeeds
}

type groupNeeds struct {
	name string
	exposure
	lacksMembers bool
	inline       bool // its own record has wraps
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
