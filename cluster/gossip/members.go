package gossip

import (
	"cmp"
	"maps"
	"slices"
	"sync"
	"time"
)

const (
	keepLeft   = time.Hour // how long dead and departed members stay listed
	maxMembers = 4096      // limit for both pools combined
)

// members is the member list built from the pools' events. memberlist's own list is unsuitable because it
// contains only live members, and returns pointers to data that memberlist keeps modifying.
type members struct {
	metrics *metrics

	mu    sync.Mutex
	byKey map[memberKey]*record
}

type memberKey struct{ pool, node string }

type record struct {
	Member
	gone time.Time // when the member died or left
}

func newMembers(m *metrics) *members {
	return &members{metrics: m, byKey: make(map[memberKey]*record)}
}

// markAlive adds or updates a live member.
func (ms *members) markAlive(m Member) {
	ms.mu.Lock()
	defer ms.mu.Unlock()
	ms.prune()
	key := memberKey{m.Pool, m.NodeID}
	if ms.byKey[key] == nil && len(ms.byKey) >= maxMembers {
		return
	}
	m.Alive = true
	ms.byKey[key] = &record{Member: m}
	ms.count()
}

// markGone records that a member has died or left.
func (ms *members) markGone(pool, node string) {
	ms.mu.Lock()
	defer ms.mu.Unlock()
	r := ms.byKey[memberKey{pool, node}]
	if r == nil {
		return
	}
	r.Alive, r.gone = false, time.Now()
	ms.count()
}

func (ms *members) list() []Member {
	ms.mu.Lock()
	defer ms.mu.Unlock()
	ms.prune()
	out := make([]Member, 0, len(ms.byKey))
	for _, r := range ms.byKey {
		m := r.Member
		m.Roles = slices.Clone(m.Roles)
		out = append(out, m)
	}
	slices.SortFunc(out, func(a, b Member) int {
		return cmp.Or(cmp.Compare(a.Pool, b.Pool), cmp.Compare(a.NodeID, b.NodeID))
	})
	return out
}

// alive returns the node IDs of a pool's live members, keyed by gossip address.
func (ms *members) alive(pool string) map[string]string {
	ms.mu.Lock()
	defer ms.mu.Unlock()
	out := make(map[string]string)
	for key, r := range ms.byKey {
		if key.pool == pool && r.Alive {
			out[r.Addr.String()] = key.node
		}
	}
	return out
}

// forget removes all members of a pool. It is called before this node rejoins the pool.
func (ms *members) forget(pool string) {
	ms.mu.Lock()
	defer ms.mu.Unlock()
	maps.DeleteFunc(ms.byKey, func(key memberKey, _ *record) bool { return key.pool == pool })
	ms.count()
}

func (ms *members) prune() {
	maps.DeleteFunc(ms.byKey, func(_ memberKey, r *record) bool {
		return !r.Alive && time.Since(r.gone) > keepLeft
	})
}

func (ms *members) count() {
	counts := map[[2]string]int{{PoolRegion, "alive"}: 0, {PoolRegion, "gone"}: 0, {PoolWAN, "alive"}: 0,
		{PoolWAN, "gone"}: 0}
	for key, r := range ms.byKey {
		counts[[2]string{key.pool, r.State()}]++
	}
	for labels, n := range counts {
		ms.metrics.members.WithLabelValues(labels[:]...).Set(float64(n))
	}
}
