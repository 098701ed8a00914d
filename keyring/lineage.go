package keyring

import "slices"

// Branch is one key of a rotation chain, and the nodes that descend from it.
type Branch struct {
	Key   *Key
	Nodes []*Node // nodes that originally joined with Key, regardless of their current binding

	// Rebound lists the nodes that joined with a key outside this chain but are now bound to Key. They belong
	// to the other key's lineage, but revoking Key still affects them.
	Rebound []*Node
}

// Lineage returns the rotation chain that contains the given key, oldest first, along with the nodes that
// joined with each key. It returns nil if the key does not exist.
func (s *Snapshot) Lineage(key string) []Branch {
	chain := s.chain(key)
	seen := map[string]bool{}
	for _, k := range chain {
		seen[k.ID] = true
	}

	joined, bound := map[string][]*Node{}, map[string][]*Node{}
	ofChain := func(n *Node) bool { return seen[n.ProvisioningKey] || seen[n.BoundKey] }
	for _, n := range nodesAmong(s.AllNodes(), ofChain) {
		if seen[n.ProvisioningKey] {
			joined[n.ProvisioningKey] = append(joined[n.ProvisioningKey], n)
		} else {
			bound[n.BoundKey] = append(bound[n.BoundKey], n)
		}
	}

	var out []Branch
	for _, k := range chain {
		out = append(out, Branch{Key: k, Nodes: joined[k.ID], Rebound: bound[k.ID]})
	}
	return out
}

// chain returns the rotation chain that contains the given key, oldest first, or nil if the key does not
// exist. It follows a link only if both keys refer to each other. Even with corrupt records, every key is
// therefore in exactly one chain and every node is listed under at most one key. A cycle is broken at the
// requested key.
func (s *Snapshot) chain(key string) []*Key {
	k := s.Keys[key]
	if k == nil {
		return nil
	}

	seen := map[string]bool{k.ID: true}
	chain := []*Key{k}
	for p := s.predecessorOf(k); p != nil && !seen[p.ID]; p = s.predecessorOf(p) {
		seen[p.ID] = true
		chain = append(chain, p)
	}
	slices.Reverse(chain)

	for n := s.successorOf(k); n != nil && !seen[n.ID]; n = s.successorOf(n) {
		seen[n.ID] = true
		chain = append(chain, n)
	}
	return chain
}

// predecessorOf returns the key that k replaced. It returns nil if there is none, or if that key has a
// different successor.
func (s *Snapshot) predecessorOf(k *Key) *Key {
	if p := s.Keys[k.Predecessor]; k.Predecessor != "" && p != nil && p.Successor == k.ID {
		return p
	}
	return nil
}

// successorOf returns the key that replaced k. It returns nil if there is none, or if that key has a
// different predecessor.
func (s *Snapshot) successorOf(k *Key) *Key {
	if n := s.Keys[k.Successor]; k.Successor != "" && n != nil && n.Predecessor == k.ID {
		return n
	}
	return nil
}
