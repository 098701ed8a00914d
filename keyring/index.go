package keyring

import (
	"maps"
	"reflect"
	"slices"
	"sync"
)

// This file contains the indexes of a Snapshot. Each index is derived from one map in Contents. Snapshot.Next
// detects the changed records itself, so a caller cannot forget to report a change.

// sameMap reports whether a and b are the same map object, rather than just equal.
func sameMap[K comparable, V any](a, b map[K]V) bool {
	return reflect.ValueOf(a).UnsafePointer() == reflect.ValueOf(b).UnsafePointer()
}

// index groups the records of a map into lists keyed by L. It is immutable.
type index[L comparable, R any] struct {
	records map[string]*R
	lists   map[L][]indexed[R] // each list is nonempty and sorted by ID
}

// indexed pairs a record with its map key.
type indexed[R any] struct {
	id     string
	record *R
}

// next returns an index of records, reusing the lists in x that contain no changed record.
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
		old, existed := x.records[id]
		if existed {
			deleted--
		}
		if old == r {
			continue
		}
		if existed {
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

	for l, entries := range added {
		slices.SortFunc(entries, func(a, b indexed[R]) int { return compareID(a.id, b.id) })
		lists[l] = merged(lists[l], entries)
	}

	return index[L, R]{records, lists}
}

// without returns a copy of list without the records that have the given IDs. ids must be sorted.
func without[R any](list []indexed[R], ids []string) []indexed[R] {
	out := make([]indexed[R], 0, len(list)-len(ids))
	for _, id := range ids {
		i := position(list, id)
		out = append(out, list[:i]...)
		list = list[i+1:]
	}
	return append(out, list...)
}

// merged merges two sorted lists into a new list.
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

// list returns a copy of list l, or nil if the list is empty.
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

// nodeList is the key of a list in nodeIndex.
type nodeList struct {
	kind   nodeListKind
	region string // set only for per-region lists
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
	byRegion func() []*Node // returns all nodes, which it sorts on the first call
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

// slot identifies a series of signing keys that replace each other through rotation. See SameSlot.
type slot struct {
	kind             SigningKind
	holder, selector string // holder is a node ID or a region
	verifying        bool   // marks the special list of all verifying keys of this kind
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

// groupIndex maps each node to the sorted names of its recipient groups. Only control nodes need it, so it is
// built on first use.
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

// nodeIndex returns the index of s.Nodes. If s was created as a struct literal, the index is built by
// scanning the nodes.
func (s *Snapshot) nodeIndex() nodeIndex { return s.nodes.next(s.Nodes) }

// Regions returns the sorted names of all regions that have nodes.
func (s *Snapshot) Regions() []string { return slices.Clone(s.nodeIndex().regions) }

// TrustedNodes returns the trusted nodes (see Node.Trusted), sorted by ID.
func (s *Snapshot) TrustedNodes() []*Node { return s.nodeIndex().list(nodeList{kind: listTrusted}) }

// CountTrusted returns the number of trusted nodes.
func (s *Snapshot) CountTrusted() int { return len(s.nodeIndex().lists[nodeList{kind: listTrusted}]) }

// ControlNodes returns the trusted control nodes, sorted by ID.
func (s *Snapshot) ControlNodes() []*Node { return s.nodeIndex().list(nodeList{kind: listControl}) }

// Aggregators returns the trusted aggregator nodes, sorted by ID.
func (s *Snapshot) Aggregators() []*Node { return s.nodeIndex().list(nodeList{kind: listAggregators}) }

// DistrustedNodes returns the nodes that are revoked or quarantined, sorted by id.
func (s *Snapshot) DistrustedNodes() []*Node {
	return s.nodeIndex().list(nodeList{kind: listDistrusted})
}

// NodesIn returns the nodes in a region regardless of their state, sorted by ID.
func (s *Snapshot) NodesIn(region string) []*Node {
	return s.nodeIndex().list(nodeList{listRegion, region})
}

// ProxiesIn returns the trusted proxies of a region, sorted by id.
func (s *Snapshot) ProxiesIn(region string) []*Node {
	return s.nodeIndex().list(nodeList{listRegionProxies, region})
}

// RelayedRegions yields each region that has a dial-out proxy or a proxy that has not left, whether or not
// that proxy is trusted.
func (s *Snapshot) RelayedRegions(yield func(region string) bool) {
	x := s.nodeIndex()
	for _, region := range x.regions {
		if x.lists[nodeList{listRegionRelays, region}] != nil && !yield(region) {
			return
		}
	}
}

// KeysInSlot returns all signing keys in the same rotation slot as k, regardless of their state, sorted by
// key ID.
func (s *Snapshot) KeysInSlot(k *SigningKey) []*SigningKey {
	return s.slots.next(s.SigningKeys, listsOfSigningKey).list(slotOf(k))
}

// VerifyingKeys returns the keys of the given kind whose signatures are accepted, including announced keys,
// sorted by key ID. These are the keys published in a key set.
func (s *Snapshot) VerifyingKeys(kind SigningKind) []*SigningKey {
	return s.slots.next(s.SigningKeys, listsOfSigningKey).list(slot{kind: kind, verifying: true})
}

// GroupsOf returns the sorted names of the recipient groups whose key is wrapped for the node.
func (s *Snapshot) GroupsOf(node string) []string { return s.groups.next(s.Groups).of(node) }

// SameNodes reports, in constant time, whether s and o are known to have identical node records. If so,
// anything computed from the nodes of one snapshot is also valid for the other.
func (s *Snapshot) SameNodes(o *Snapshot) bool { return sameMap(s.Nodes, o.Nodes) }

// SameFormer is like SameNodes, but compares the former nodes.
func (s *Snapshot) SameFormer(o *Snapshot) bool { return sameMap(s.Former, o.Former) }

// SameSigningKeys is like SameNodes, but compares the signing keys.
func (s *Snapshot) SameSigningKeys(o *Snapshot) bool { return sameMap(s.SigningKeys, o.SigningKeys) }

// SameGroups is like SameNodes, but compares the recipient groups.
func (s *Snapshot) SameGroups(o *Snapshot) bool { return sameMap(s.Groups, o.Groups) }

// SameProxiesIn is like SameNodes, but compares only the trusted proxies in one region.
func (s *Snapshot) SameProxiesIn(o *Snapshot, region string) bool {
	l := nodeList{listRegionProxies, region}
	a, b := s.nodeIndex().lists[l], o.nodeIndex().lists[l]
	return len(a) == len(b) && (len(a) == 0 || &a[0] == &b[0])
}
