package health

import "github.com/iapmesh/iapmesh/keyring"

// MaxGossipGaps is the maximum number of nodes that a report lists as missing from gossip. The report lists
// the missing nodes with the newest certificates. The leader relies on this limit and order.
const MaxGossipGaps = 8

// Gossips reports whether two nodes should gossip with each other, which is the case if they are in the same
// region or are both control nodes. Dial-out and private proxies do not gossip.
func Gossips(a, b *keyring.Node) bool {
	takesPart := func(n *keyring.Node) bool {
		return n != nil && n.State == keyring.NodeActive && !n.Private && !n.Addresses.DialOut
	}
	return takesPart(a) && takesPart(b) && a.ID != b.ID &&
		(a.Region == b.Region || a.HasRole(keyring.RoleControl) && b.HasRole(keyring.RoleControl))
}
