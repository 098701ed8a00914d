package health

import "github.com/iapmesh/iapmesh/keyring"

// MaxGossipGaps is how many nodes a report names as missing from gossip. They are the missing nodes with the
// newest certificates. The leader relies on this limit and this order, which are the same since release 0.4.
const MaxGossipGaps = 8

// Gossips reports whether two nodes should reach each other by gossip: those of one region do, and control
// nodes. Proxies that dial out or are private take no part in it.
func Gossips(a, b *keyring.Node) bool {
	takesPart := func(n *keyring.Node) bool {
		return n != nil && n.State == keyring.NodeActive && !n.Private && !n.Addresses.DialOut
	}
	return takesPart(a) && takesPart(b) && a.ID != b.ID &&
		(a.Region == b.Region || a.HasRole(keyring.RoleControl) && b.HasRole(keyring.RoleControl))
}
