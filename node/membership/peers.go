package membership

import (
	"context"
	"math/rand/v2"
	"slices"
	"time"

	"github.com/iapmesh/iapmesh/cluster/leaderclient"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node/state"
)

// peersAsked is the number of peers queried per round in the node's own region. The same number is queried in
// other regions.
const peersAsked = 2

// askPeers asks a few non-control nodes whether this node has left because of its key's leave_after rule. It
// returns nil if none says so. It asks only if the view is old enough for the rule to apply.
//
// A peer may be compromised, so its response has no permanent effect: the returned status is a quarantine.
// This node then serves no requests until a leader responds to it or a control node confirms that it has
// left.
func (m *Membership) askPeers(ctx context.Context) *state.MembershipStatus {
	v := m.Source.Followed()
	if v == nil || v.Keyring.Nodes[m.Identity.NodeID] == nil {
		return nil
	}

	own := v.Keyring.Nodes[m.Identity.NodeID]
	after := v.Keyring.LeaveAfter(own)
	if age, known := m.Freshness.Age(); after == 0 || known && age < after {
		return nil
	}

	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	peers := choosePeers(v.Keyring, own)
	witnesses := make(chan *keyring.Node, len(peers))

	for _, p := range peers {
		go func() {
			resp, err := askStatusOf(ctx, m.Identity, m.Dialer,
				leaderclient.ControlNode{NodeID: p.ID, Address: p.Addresses.Mesh})
			reported := keyring.Node{State: state.NodeStateOf(resp.GetState()), Reason: resp.GetReason()}
			if err != nil || !reported.LeftByRule() {
				witnesses <- nil
				return
			}
			witnesses <- p
		}()
	}

	for range peers {
		if p := <-witnesses; p != nil {
			return &state.MembershipStatus{Node: own.ID, State: keyring.NodeQuarantined,
				Reason: "node " + p.Name + " says that this node has left: " + keyring.ReasonLeaveAfter,
				Since:  own.StateSince.Add(time.Nanosecond)} // The override applies only if it is newer than the record.
		}
	}
	return nil
}

// choosePeers picks random peers in each round, so that any reachable node is eventually found. It skips
// private nodes, which are less trusted.
func choosePeers(s *keyring.Snapshot, own *keyring.Node) []*keyring.Node {
	all := s.TrustedNodes()
	rand.Shuffle(len(all), func(i, j int) { all[i], all[j] = all[j], all[i] })
	var near, far []*keyring.Node
	for _, n := range all {
		switch {
		case !isPeer(n, own):
		case n.Region == own.Region:
			near = append(near, n)
		default:
			far = append(far, n)
		}
	}
	return slices.Concat(near[:min(len(near), peersAsked)], far[:min(len(far), peersAsked)])
}

// isPeer reports whether the node own may send status requests to n when no control node responds.
func isPeer(n, own *keyring.Node) bool {
	return n.ID != own.ID && n.Trusted() && !n.Private && n.Addresses.Mesh != "" &&
		!n.HasRole(keyring.RoleControl)
}
