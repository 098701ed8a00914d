package reachability

import (
	"slices"

	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/keyring/seal"
)

// Limits on the number of proxies sampled as witnesses.
const (
	proxiesPerRegion = 2
	maxProxies       = 16
)

// minGain is the minimum improvement in reachability that justifies a leadership handover, measured as the
// weight of the witnesses that it reconnects, minus those that it could cut off. A control node weighs
// minGain, as does a proxy that is the only one in the sample. Otherwise each proxy weighs half as much, so
// one proxy among several cannot trigger a handover.
const minGain = 2

// witness is a node that probes the control nodes, with its results.
type witness struct {
	*keyring.Node
	weight int
	// lacksKeys is true for a control node that is not yet a member of every recipient group. Only a leader
	// that has a group's key can add members, so such a node cannot obtain the missing keys while it is the
	// leader.
	lacksKeys bool

	reached, blocked []string // IDs of control nodes
	canLead          bool
}

// chooseWitnesses returns the control nodes and a sample of the proxies. The choice depends only on the
// replicated state, so that the next leader reaches the same conclusion.
func chooseWitnesses(k *keyring.Snapshot) []*witness {
	var controls, proxies []*witness
	for _, n := range k.ControlNodes() {
		if n.State == keyring.NodeActive {
			controls = append(controls, &witness{Node: n, weight: minGain, lacksKeys: lacksGroupKeys(k, n.ID)})
		}
	}

	// Sample silent proxies last. Most of them are gone, but some may be silent because they cannot reach the
	// leader.
	var reporting, silent []*keyring.Node
	for _, n := range k.TrustedNodes() {
		if n.Silent {
			silent = append(silent, n)
		} else {
			reporting = append(reporting, n)
		}
	}

	inRegion := map[string]int{}
	for _, n := range append(reporting, silent...) {
		// A proxy that dials out may have no direct route to any control node, and a private proxy is less
		// trusted.
		eligible := n.State == keyring.NodeActive && n.HasRole(keyring.RoleProxy) &&
			!n.HasRole(keyring.RoleControl) && !n.Private && !n.Addresses.DialOut
		if eligible && inRegion[n.Region] < proxiesPerRegion && len(proxies) < maxProxies {
			inRegion[n.Region]++
			proxies = append(proxies, &witness{Node: n, weight: minGain / 2})
		}
	}
	if len(proxies) == 1 {
		proxies[0].weight = minGain
	}

	return append(controls, proxies...)
}

func lacksGroupKeys(k *keyring.Snapshot, id string) bool {
	for _, group := range k.Groups {
		if !seal.IsMember(*group, id) {
			return true
		}
	}
	return false
}

func (w *witness) reaches(id string) bool     { return slices.Contains(w.reached, id) }
func (w *witness) blockedFrom(id string) bool { return slices.Contains(w.blocked, id) }

func (w *witness) isElectable(voters []string) bool {
	return w.HasRole(keyring.RoleControl) && w.canLead && w.canWin(voters)
}

// canWin reports whether the node is a voter that can connect to a majority of the voters. It returns true if
// there are no voters, because etcd then runs the election.
func (w *witness) canWin(voters []string) bool {
	votes := 0
	for _, id := range voters {
		if w.reaches(id) {
			votes++
		}
	}
	return len(voters) == 0 || slices.Contains(voters, w.ID) && 2*votes > len(voters)
}

// survey lists the witnesses that responded in one round.
type survey []*witness

// successor returns the control node that should lead instead of the leader, or nil.
func (s survey) successor(leader string, voters []string) *keyring.Node {
	var best *keyring.Node
	needed := minGain
	for _, candidate := range s {
		if !candidate.isElectable(voters) {
			continue
		}
		if gain := s.gain(leader, candidate.ID); gain >= needed && candidate.ID != leader {
			best, needed = candidate.Node, gain+1
		}
	}
	return best
}

// keyHolder returns a control node that has all group keys and is at least as reachable as the leader, or
// nil.
func (s survey) keyHolder(leader string, voters []string) *keyring.Node {
	for _, candidate := range s {
		if candidate.isElectable(voters) && !candidate.lacksKeys && s.gain(leader, candidate.ID) >= 0 {
			return candidate.Node
		}
	}
	return nil
}

// gain returns the weight of the witnesses that a handover would reconnect, minus the weight of those it
// could cut off. An inconclusive probe counts in favor of the current leader.
func (s survey) gain(leader, candidate string) int {
	gain := 0
	for _, w := range s {
		switch {
		case w.blockedFrom(leader) && w.reaches(candidate):
			gain += w.weight
		case !w.blockedFrom(leader) && !w.reaches(candidate):
			gain -= w.weight
		}
	}
	return gain
}

// blockedFrom returns the names of the witnesses that cannot connect to a control node.
func (s survey) blockedFrom(id string) (names []string) {
	for _, w := range s {
		if w.blockedFrom(id) {
			names = append(names, w.Name)
		}
	}
	return names
}
