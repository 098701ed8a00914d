package keyring

import (
	"net/netip"

	"github.com/iapmesh/iapmesh/internal/fault"
)

// A node is bound to one provisioning key: first to its parent, the key with which it joined. After a
// rotation, the leader binds the node to the successor. After a revocation, the node stays until an
// administrator binds it to another key. The parent never changes.

// FollowRotation binds a trusted node of a rotated key to the key's successor, and reports whether it did. A
// successor that is used up or expired admits no new node, but keeps those that have joined. from and to may
// be nil, where a snapshot has no such key.
func FollowRotation(n Node, from, to *Key) (Node, bool) {
	if from == nil || to == nil || !n.Trusted() || n.BoundKey != from.ID || from.State == KeyRevoked ||
		from.Successor != to.ID || to.Predecessor != from.ID {
		return n, false
	}
	switch to.State {
	case KeyActive, KeyExhausted, KeyExpired, KeyRetiring, KeyRetired:
		n.BoundKey = to.ID
		return n, true
	}
	return n, false
}

// RebindNode binds a node to the key that an administrator names. The node may be quarantined. The key must
// be active, and the node must be able to join with it: by its roles, its region, its routes, and the number
// of other nodes that take a place under the key (Snapshot.CountActive). From where the node connects is
// checked at each connection, see AdmitsSource.
func RebindNode(n Node, to Key, activeNodes int) (Node, error) {
	switch {
	case !n.Trusted() && n.State != NodeQuarantined:
		return n, nodeConflict(&n, "re-bind")
	case to.State != KeyActive:
		return n, refuse(&to, "it is %s: specify an active key", string(to.State))
	case n.BoundKey == to.ID:
		return n, fault.New(fault.Conflict, "node %s is already bound to key %s", n.ID, to.ID)
	case n.Private != to.Private:
		return n, refuse(&to, "private: node %s and the key must both be private, or neither", n.ID)
	case n.RouteSelector != to.RouteSelector:
		return n, refuse(&to, "route_selector: node %s serves %q, the key is for %q", n.ID, n.RouteSelector,
			to.RouteSelector)
	}
	facts := &JoinFacts{Roles: n.Roles, Region: n.Region, ActiveNodes: activeNodes}
	for _, rule := range []func(*Key, *JoinFacts) error{ruleGrants, ruleRegions, ruleMaxActive} {
		if err := rule(&to, facts); err != nil {
			return n, err
		}
	}
	n.BoundKey = to.ID
	return n, nil
}

// AdmitsSource refuses a node that speaks from outside of the addresses that the key to which it is bound
// names. A node whose key the snapshot does not hold is refused: it cannot be known from where it may.
func (s *Snapshot) AdmitsSource(n *Node, source netip.Addr) error {
	if n.BoundKey == "" {
		return nil
	}
	k := s.Keys[n.BoundKey]
	if k == nil {
		return fault.New(fault.Denied, "node %s: the key %s to which it is bound does not exist", n.ID, n.BoundKey)
	}
	return ruleSourceCIDRs(k, &JoinFacts{SourceIP: source})
}

// membershipDomain separates what a node signs to ask for its own status.
const membershipDomain = "iapmesh/membership/v1"

// MembershipMessage is what a node signs to be told what became of it, bound to the connection by its
// exported keying material.
func MembershipMessage(ekm [32]byte, node string) []byte {
	return append(append([]byte(membershipDomain), ekm[:]...), node...)
}
