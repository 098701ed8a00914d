package keyring

import (
	"maps"
	"reflect"
	"slices"
	"sync"
)

// The indexes of a Snapshot. Each one is a function of one map of Contents. Snapshot.Next finds out by itself
// which records have changed, so no caller can forget to name one.

// sameMap reports whether a and b are one map, not only equal ones.
func sameMap[K comparable, V any](a, b map[K]V) bool {
	return reflect.ValueOf(a).UnsafePointer() == reflect.ValueOf(b).UnsafePointer()
}

// index sorts the records of a map into lists. It never changes once it is made.
type index[L comparable, R any] struct {
	records map[string]*R
	lists   map[L][]indexed[R] // sorted by id, and never empty
}

// indexed is a record with its key in the map.
type indexed[R any] struct {
	id     string
	record *R
}

// next returns the index of records. It shares the lists that no changed record is in.
func (x index[L, R]) next(records map[string]*R, listsOf func(*R) []L) index[L, R] {
	if sameMap(x.records, records) {
		return x
	}
	removed, added := map[L][]string{}, map[L][]indexed[R]{}
	remove := func(id string, r *R) {
		for _, l := range listsOf(r) {
			removed[l] = append(removed[l], id)
		}
	}
	deleted := len(x.records)
	for id, r := range records {
		old, had := x.records[id]
		if had {
			deleted--
		}
		if old == r {
			continue
		}
		if had {
			remove(id, old)
		}
		for _, l := range listsOf(r) {
			added[l] = append(added[l], indexed[R]{id, r})
		}
	}
	if deleted > 0 {
		for id, r := range x.records {
			if records[id] == nil {
				remove(id, r)
			}
		}
	}
	lists := maps.Clone(x.lists)
	if lists == nil {
		lists = map[L][]indexed[R]{}
	}
	for l, ids := range removed {
		slices.Sort(ids)
		lists[l] = without(lists[l], ids)
		if len(lists[l]) == 0 {
			delete(lists, l)
		}
	}
	for l, more := range added {
		slices.SortFunc(more, func(a, b indexed[R]) int { return compareID(a.id, b.id) })
		lists[l] = merged(lists[l], more)
	}
	return index[L, R]{records, lists}
}

// without returns a copy of a list without some of its records. ids are sorted.
func without[R any](list []indexed[R], ids []string) []indexed[R] {
	out := make([]indexed[R], 0, len(list)-len(ids))
	for _, id := range ids {
		i := position(list, id)
		out = append(out, list[:i]...)
		list = list[i+1:]
	}
	return append(out, list...)
}

// merged returns a new list with the records of two.
func merged[R any](list, more []indexed[R]) []indexed[R] {
	out := make([]indexed[R], 0, len(list)+len(more))
	for _, r := range more {
		i := position(list, r.id)
		out = append(append(out, list[:i]...), r)
		list = list[i:]
	}
	return append(out, list...)
}

func position[R any](list []indexed[R], id string) int {
	i, _ := slices.BinarySearchFunc(list, id, func(r indexed[R], id string) int { return compareID(r.id, id) })
	return i
}

// list returns a copy of a list; nil if it is empty.
func (x index[L, R]) list(l L) []*R {
	list := x.lists[l]
	if len(list) == 0 {
		return nil
	}
	out := make([]*R, len(list))
	for i, r := range list {
		out[i] = r.record
	}
	return out
}

// nodeList names a list of nodes.
type nodeList struct {
	kind   nodeListKind
	region string // of the kinds that have a list for each region
}

type nodeListKind uint8

const (
	listTrusted nodeListKind = iota
	listControl
	listAggregators
	listDistrusted
	listRegion
	listRegionProxies
	listRegionRelays
)

func listsOfNode(n *Node) []nodeList {
	var out []nodeList
	add := func(in bool, kind nodeListKind, region string) {
		if in {
			out = append(out, nodeList{kind, region})
		}
	}
	add(n.Trusted(), listTrusted, "")
	add(n.Trusted() && n.HasRole(RoleControl), listControl, "")
	add(n.Trusted() && n.HasRole(RoleAggregator), listAggregators, "")
	add(n.State == NodeRevoked || n.State == NodeQuarantined, listDistrusted, "")
	add(true, listRegion, n.Region)
	add(n.Trusted() && n.HasRole(RoleProxy), listRegionProxies, n.Region)
	add(n.HasRole(RoleProxy) && (n.State != NodeLeft || n.Addresses.DialOut), listRegionRelays, n.Region)
	return out
}

// nodeIndex is the index of Contents.Nodes.
type nodeIndex struct {
	index[nodeList, Node]
	regions  []string       // sorted
	byRegion func() []*Node // sorts them at its first use
}

func (x nodeIndex) next(nodes map[string]*Node) nodeIndex {
	if x.byRegion != nil && sameMap(x.records, nodes) {
		return x
	}
	out := nodeIndex{index: x.index.next(nodes, listsOfNode),
		byRegion: sync.OnceValue(func() []*Node { return slices.SortedFunc(maps.Values(nodes), CompareNodes) })}
	for l := range out.lists {
		if l.kind == listRegion {
			out.regions = append(out.regions, l.region)
		}
	}
	slices.Sort(out.regions)
	return out
}

// slot is equal for the signing keys that take turns: see SameSlot.
type slot struct {
	kind             SigningKind
	holder, selector string // holder is a node or a region
	verifying        bool   // not a slot, but the list of all keys of the kind that verify
}

func slotOf(k *SigningKey) slot {
	if k.Kind == SigningSession {
		return slot{kind: k.Kind, holder: k.Node}
	}
	return slot{kind: k.Kind, holder: k.Region, selector: k.RouteSelector}
}

func listsOfSigningKey(k *SigningKey) []slot {
	if k.Verifies() {
		return []slot{slotOf(k), {kind: k.Kind, verifying: true}}
	}
	return []slot{slotOf(k)}
}

// groupIndex has the sorted names of each node's recipient groups. Only control nodes ask for it, so it is
// built at its first use.
type groupIndex struct {
	groups map[string]*RecipientGroup
	once   sync.Once
	byNode map[string][]string
}

func (x *groupIndex) next(groups map[string]*RecipientGroup) *groupIndex {
	if x != nil && sameMap(x.groups, groups) {
		return x
	}
	return &groupIndex{groups: groups}
}

func (x *groupIndex) of(node string) []string {
	x.once.Do(func() {
		x.byNode = map[string][]string{}
		for _, name := range slices.Sorted(maps.Keys(x.groups)) {
			for _, w := range x.groups[name].Wraps {
				x.byNode[w.Node] = append(x.byNode[w.Node], name)
			}
		}
	})
	return slices.Compact(slices.Clone(x.byNode[node]))
}

// nodeIndex also works for a Snapshot that was made as a literal, at the cost of a scan.
func (s *Snapshot) nodeIndex() nodeIndex { return s.nodes.next(s.Nodes) }

// Regions lists the regions of all nodes, sorted.
func (s *Snapshot) Regions() []string { return slices.Clone(s.nodeIndex().regions) }

// TrustedNodes returns the nodes that may speak at all, sorted by id.
func (s *Snapshot) TrustedNodes() []*Node { return s.nodeIndex().list(nodeList{kind: listTrusted}) }

// CountTrusted is the number of TrustedNodes.
func (s *Snapshot) CountTrusted() int { return len(s.nodeIndex().lists[nodeList{kind: listTrusted}]) }

// ControlNodes returns the trusted nodes with role control, sorted by id.
func (s *Snapshot) ControlNodes() []*Node { return s.nodeIndex().list(nodeList{kind: listControl}) }

// Aggregators returns the trusted nodes with role aggregator, sorted by id.
func (s *Snapshot) Aggregators() []*Node { return s.nodeIndex().list(nodeList{kind: listAggregators}) }

// DistrustedNodes returns the nodes that are revoked or quarantined, sorted by id.
func (s *Snapshot) DistrustedNodes() []*Node {
	return s.nodeIndex().list(nodeList{kind: listDistrusted})
}

// NodesIn returns the nodes of a region, of every state, sorted by id.
func (s *Snapshot) NodesIn(region string) []*Node {
	return s.nodeIndex().list(nodeList{listRegion, region})
}

// ProxiesIn returns the trusted proxies of a region, sorted by id.
func (s *Snapshot) ProxiesIn(region string) []*Node {
	return s.nodeIndex().list(nodeList{listRegionProxies, region})
}

// RelayedRegions yields the regions with a proxy that has not left or that dials out, trusted or not.
func (s *Snapshot) RelayedRegions(yield func(region string) bool) {
	x := s.nodeIndex()
	for _, region := range x.regions {
		if x.lists[nodeList{listRegionRelays, region}] != nil && !yield(region) {
			return
		}
	}
}

// KeysInSlot returns the signing keys that take turns with k, of every state, sorted by kid.
func (s *Snapshot) KeysInSlot(k *SigningKey) []*SigningKey {
	return s.slots.next(s.SigningKeys, listsOfSigningKey).list(slotOf(k))
}

// VerifyingKeys returns the keys of a kind whose tokens count, announced ones included, sorted by kid: what a
// key set publishes.
func (s *Snapshot) VerifyingKeys(kind SigningKind) []*SigningKey {
	return s.slots.next(s.SigningKeys, listsOfSigningKey).list(slot{kind: kind, verifying: true})
}

// GroupsOf returns the names of the recipient groups whose key is wrapped for a node, sorted.
func (s *Snapshot) GroupsOf(node string) []string { return s.groups.next(s.Groups).of(node) }

// SameNodes reports whether it is certain that no node's record has changed between two snapshots. What was
// computed from the nodes of one then holds for the other. It takes constant time.
func (s *Snapshot) SameNodes(o *Snapshot) bool { return sameMap(s.Nodes, o.Nodes) }

// SameFormer is SameNodes for former nodes.
func (s *Snapshot) SameFormer(o *Snapshot) bool { return sameMap(s.Former, o.Former) }

// SameSigningKeys is SameNodes for signing keys.
func (s *Snapshot) SameSigningKeys(o *Snapshot) bool { return sameMap(s.SigningKeys, o.SigningKeys) }

// SameGroups is SameNodes for recipient groups.
func (s *Snapshot) SameGroups(o *Snapshot) bool { return sameMap(s.Groups, o.Groups) }

// SameProxiesIn is SameNodes for the ProxiesIn of one region.
func (s *Snapshot) SameProxiesIn(o *Snapshot, region string) bool {
	l := nodeList{listRegionProxies, region}
	a, b := s.nodeIndex().lists[l], o.nodeIndex().lists[l]
	return len(a) == len(b) && (len(a) == 0 || &a[0] == &b[0])
}
