package keyring

import (
	"cmp"
	"iter"
	"maps"
	"slices"
	"time"
)

// A former node is a proxy that left so long ago that no request depends on its record. Its record is in
// Contents.Former, which only control nodes and aggregators receive. Code that looks up history, such as
// which node wrote an audit record or joined with a key, must use Node or AllNodes. All other code can use
// Contents.Nodes, which keeps every control node, every aggregator, every revoked node, and one proxy of each
// kind (see DueToMove).
//
// Revoked nodes stay in Contents.Nodes because proxies report them after a restore. Control nodes and
// aggregators stay because there are few of them and they are looked up often.
//
// Moving records to Contents.Former keeps a proxy's state from growing with autoscaling, although the control
// plane's state and snapshots still grow. Revoking a key with --cascade kill sends the records of all its
// former nodes back to every proxy.

// FormerAfter is how long all nodes keep the record of a proxy that has left. By then, the proxy's sessions
// and sign-ins have expired.
const FormerAfter = 2 * MaxSession

// Node returns the node with the given ID, including former nodes, or nil if there is none.
func (c *Contents) Node(id string) *Node {
	if n := c.Nodes[id]; n != nil {
		return n
	}
	return c.Former[id]
}

// AllNodes yields every node that has ever joined, in unspecified order.
func (c *Contents) AllNodes() iter.Seq[*Node] {
	return func(yield func(*Node) bool) {
		for _, n := range c.Nodes {
			if !yield(n) {
				return
			}
		}
		for id, n := range c.Former {
			if c.Nodes[id] == nil && !yield(n) {
				return
			}
		}
	}
}

// AllNodesByRegion returns the nodes from AllNodes, sorted by region, name and ID.
func (c *Contents) AllNodesByRegion() []*Node { return slices.SortedFunc(c.AllNodes(), CompareNodes) }

// OnlyProxy reports whether proxy is the node's only role.
func (n *Node) OnlyProxy() bool { return len(n.Roles) == 1 && n.Roles[0] == RoleProxy }

// MayBeFormer reports whether the node is eligible for Contents.Former: it has left, and its only role is
// proxy.
func (n *Node) MayBeFormer() bool { return n.State == NodeLeft && n.OnlyProxy() }

// proxyKind groups the proxies in a region that have the same capabilities.
type proxyKind struct {
	selector         string
	dialOut, private bool
}

func kindOf(n *Node) proxyKind { return proxyKind{n.RouteSelector, n.Addresses.DialOut, n.Private} }

// DueToMove returns the nodes whose records can move to Contents.Former, sorted by region and ID. needed
// reports whether a record outside the keyring still depends on a node.
//
// The last proxy of each kind is kept, so a move never changes which regions exist (policies may refer to
// them) or how requests reach a region.
func (s *Snapshot) DueToMove(now time.Time, needed func(id string) bool) []*Node {
	due := func(n *Node) bool {
		return n.MayBeFormer() && now.Sub(n.StateSince) >= FormerAfter && now.After(n.CertExpiresAt.Add(Skew)) &&
			!slices.ContainsFunc(s.SigningKeysOf(n.ID), (*SigningKey).Verifies) &&
			len(s.GroupsOf(n.ID)) == 0 && !needed(n.ID)
	}
	regions := map[string]bool{}
	for _, n := range s.Nodes {
		if !regions[n.Region] && due(n) {
			regions[n.Region] = true
		}
	}

	var out []*Node
	for _, region := range slices.Sorted(maps.Keys(regions)) {
		out = append(out, allButTheLast(s.NodesIn(region), due)...)
	}
	return out
}

// allButTheLast returns the nodes of a region that are due to move. If that would leave no proxy of some
// kind, it omits the proxy of that kind that left most recently.
func allButTheLast(nodes []*Node, due func(*Node) bool) (out []*Node) {
	remaining, last := map[proxyKind]bool{}, map[proxyKind]*Node{}
	for _, n := range nodes {
		switch kind := kindOf(n); {
		case due(n):
			out = append(out, n)
			if last[kind] == nil || n.StateSince.After(last[kind].StateSince) {
				last[kind] = n
			}
		case n.HasRole(RoleProxy):
			remaining[kind] = true
		}
	}
	return slices.DeleteFunc(out, func(n *Node) bool { return !remaining[kindOf(n)] && last[kindOf(n)] == n })
}

// WithFormerUses returns copies of keys whose RecentUses also include former nodes, which the stored keys
// omit.
func (c *Contents) WithFormerUses(keys ...*Key) []*Key {
	out, byID := make([]*Key, len(keys)), make(map[string]*Key, len(keys))
	for i, k := range keys {
		out[i] = new(*k)
		out[i].RecentUses = slices.Clone(k.RecentUses)
		byID[k.ID] = out[i]
	}

	for _, n := range c.Former {
		// An unconfirmed join's use was refunded, so it is not listed.
		if k := byID[n.ProvisioningKey]; k != nil && n.Reason != ReasonUnconfirmed {
			k.RecentUses = append(k.RecentUses, Use{Node: n.ID, Name: n.Name, At: n.EnrolledAt})
		}
	}

	for i, k := range out {
		if len(k.RecentUses) > len(keys[i].RecentUses) {
			k.RecentUses = latestUses(k.RecentUses)
		}
	}
	return out
}

// latestUses sorts uses by time and returns the last MaxRecentUses. It removes duplicates, because a restore
// may have put a former node's use back into the stored key.
func latestUses(uses []Use) []Use {
	slices.SortFunc(uses, func(a, b Use) int { return cmp.Or(a.At.Compare(b.At), compareID(a.Node, b.Node)) })
	uses = slices.CompactFunc(uses, func(a, b Use) bool { return a.Node == b.Node })
	return uses[max(0, len(uses)-MaxRecentUses):]
}
