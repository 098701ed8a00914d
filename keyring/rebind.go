package keyring

import (
	"net/netip"

	"github.com/iapmesh/iapmesh/internal/fault"
)

// Each node is bound to one provisioning key, initially its parent: the key that it joined with. When that
// key is rotated, the leader binds the node to the successor. When the key is revoked, the node stays bound
// to it until an administrator binds the node to another key. The parent never changes.

// FollowRotation rebinds a trusted node from a rotated key to that key's successor, and reports whether it
// did. An exhausted or expired successor admits no new nodes, but still takes over existing nodes. from or to
// may be nil if the snapshot does not contain the key.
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

// RebindNode binds a node, which may be quarantined, to a key chosen by an administrator. The key must be
// active and must allow the node's roles, region and routes. It must also have room under max_active, given
// activeNodes from Snapshot.CountActive. The node's source address is checked on each connection instead; see
// AdmitsSource.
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

// AdmitsSource returns an error if a node connects from outside the source CIDRs of the key that it is bound
// to. It also fails if the snapshot does not contain that key, because the allowed addresses are then
// unknown.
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

// membershipDomain is the domain separator for the signature on a node's request for its own status.
const membershipDomain = "iapmesh/membership/v1"

// MembershipMessage returns the message that a node signs to request its own membership status. The message
// is bound to the TLS connection by ekm, the connection's exported keying material.
func MembershipMessage(ekm [32]byte, node string) []byte {
	return append(append([]byte(membershipDomain), ekm[:]...), node...)
}
