package state

import (
	"maps"
	"slices"

	"github.com/iapmesh/iapmesh/keyring"
)

// Introduce adds control nodes to each view that has no record of them, in place of those that it was given
// before. A node needs them after an absence or a restore. See docs/decisions/0098.
func (s *Source) Introduce(nodes []*keyring.Node) {
	s.publishing.Lock()
	defer s.publishing.Unlock()
	s.introduced = nodes
	if s.followed != nil {
		s.show()
	}
}

// withIntroduced changes no record that the view has, so a node that it refuses stays refused. The
// exception is the first node of an announced restore, because an owner has signed for it since.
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
