package state

import (
	"maps"
	"slices"

	"github.com/iapmesh/iapmesh/keyring"
)

// Introduce adds the given control nodes to each view that has no record of them. It replaces the nodes from
// any earlier call. After a long absence or a restore, this node's view may not know the current control
// nodes. See docs/decisions/0098.
func (s *Source) Introduce(nodes []*keyring.Node) {
	s.publishing.Lock()
	defer s.publishing.Unlock()
	s.introduced = nodes
	if s.followed != nil {
		s.republish()
	}
}

// withIntroduced returns v with the given nodes added. It does not replace existing records, so a node that
// the view rejects stays rejected. The exception is the seed node of an announced restore, because an owner
// has since signed for that node.
func (v *View) withIntroduced(nodes []*keyring.Node, announced *keyring.Restoration) *View {
	pending := announced != nil && v.Revision.Epoch < announced.Statement.NewEpoch
	nodes = slices.DeleteFunc(slices.Clone(nodes), func(n *keyring.Node) bool {
		if pending && n.ID == announced.Statement.SeedNode {
			return v.Keyring.IsControl(n.ID)
		}
		return v.Keyring.Node(n.ID) != nil
	})
	if len(nodes) == 0 {
		return v
	}
	return v.amended(func(c *keyring.Contents) {
		c.Nodes = maps.Clone(c.Nodes)
		for _, n := range nodes {
			c.Nodes[n.ID] = n
		}
	})
}
