package membership

import (
	"context"
	"slices"

	"github.com/iapmesh/iapmesh/cluster/leaderclient"
	"github.com/iapmesh/iapmesh/cluster/rendezvous"
	"github.com/iapmesh/iapmesh/internal/fault"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// Follow connects to a control node to replicate from. It prefers this region, and moves on to the next node
// after each disconnect. After a restore into a new engine, only that engine's control nodes are candidates.
func (m *Membership) Follow(context.Context) (c iapmeshv1.MeshServiceClient, nodeID string, err error) {
	known, err := m.followable()
	if err != nil {
		return nil, "", err
	}

	pick := m.nextToFollow(known)
	c, err = m.Leader.Node(pick)
	return c, pick.NodeID, err
}

// FollowCandidates returns a client for each control node that Follow could choose, by node ID.
func (m *Membership) FollowCandidates() map[string]iapmeshv1.MeshServiceClient {
	known, _ := m.followable() // Follow reports the error

	clients := map[string]iapmeshv1.MeshServiceClient{}
	for _, n := range known {
		if client, err := m.Leader.Node(n); err == nil {
			clients[n.NodeID] = client
		}
	}
	return clients
}

// followable returns the other control nodes that this node may replicate from, or an error if there is none.
func (m *Membership) followable() ([]leaderclient.ControlNode, error) {
	// A duplicate process must not replicate, because the leader would drop the original process's stream.
	if err := m.Duplicate(); err != nil {
		return nil, fault.Wrap(fault.Unavailable, err)
	}

	known := slices.Clone(m.Identity.ControlNodes())
	if v := m.Source.Load(); v != nil {
		known = leaderclient.ControlNodes(v.Keyring)
		if introduced := m.search.introduced.Load(); introduced != nil && awaitsNewEngine(v) {
			known = nil
			for _, n := range *introduced {
				known = append(known, leaderclient.ControlNode{NodeID: n.ID, Region: n.Region, Address: n.Addresses.Mesh})
			}
		}
	}

	self := m.Identity.NodeID
	known = slices.DeleteFunc(known, func(n leaderclient.ControlNode) bool { return n.NodeID == self })
	if len(known) == 0 {
		return nil, fault.New(fault.Unavailable, "no control node is known")
	}
	return known, nil
}

// nextToFollow cycles through the control nodes in this node's order of preference. It sorts known in place.
func (m *Membership) nextToFollow(known []leaderclient.ControlNode) leaderclient.ControlNode {
	rendezvous.Sort(known, rendezvous.Node{ID: m.Identity.NodeID, Region: m.Identity.Region},
		func(n leaderclient.ControlNode) rendezvous.Node {
			return rendezvous.Node{ID: n.NodeID, Region: n.Region}
		})
	return known[(m.next.Add(1)-1)%uint64(len(known))]
}
