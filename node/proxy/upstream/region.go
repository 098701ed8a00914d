package upstream

import (
	"iter"
	"slices"
	"sync"
	"sync/atomic"
	"time"
)

// Proxy is a node in another region that accepts requests for that region's applications.
type Proxy struct {
	ID, Name string
	Selector string // see Relay.Selects
	Silent   bool   // not recently seen by the leader, and therefore tried last
}

// Region holds the proxies of another region and the connections to them. All routes share it, so groups need
// not be rebuilt when a proxy joins or leaves.
type Region struct {
	pool    *Pool
	name    string
	connect time.Duration
	proxies atomic.Pointer[[]*Upstream] // each Upstream has a link; replaced only when the list changes
}

// NewRegion returns a Region with no proxies. connect is the timeout for connecting to a proxy.
func (p *Pool) NewRegion(name string, connect time.Duration) *Region {
	r := &Region{pool: p, name: name, connect: connect}
	r.proxies.Store(new([]*Upstream))
	return r
}

// Set replaces the region's proxies. Proxies that remain keep their connections and health state. Set must
// not be called concurrently.
func (r *Region) Set(proxies []Proxy) {
	before, gone := *r.proxies.Load(), map[Proxy]*Upstream{}
	for _, u := range before {
		gone[Proxy{ID: u.config.Node, Name: u.URL.Host, Selector: u.link.selector}] = u
	}

	var next []*Upstream
	for _, p := range proxies {
		key := Proxy{ID: p.ID, Name: p.Name, Selector: p.Selector}
		u := gone[key]
		delete(gone, key)
		if u == nil {
			var err error
			if u, err = r.pool.newUpstream(Config{URL: NodeURL + p.Name, Node: p.ID, Connect: r.connect}); err != nil {
				continue // cannot happen, because names are validated
			}
			u.link.region, u.link.selector = r.name, p.Selector
		}
		u.setSilent(p.Silent)
		next = append(next, u)
	}

	if !slices.Equal(before, next) {
		r.proxies.Store(&next)
	}
	for _, u := range gone {
		u.closeIdle()
	}
}

// CloseIdle closes the idle connections to the region's proxies. Call it when no route needs the region
// anymore.
func (r *Region) CloseIdle() {
	for _, u := range *r.proxies.Load() {
		u.closeIdle()
	}
}

// Relay specifies the proxies through which a route reaches its applications in other regions.
type Relay struct {
	Route   string
	Weights map[*Region]int            // weight of each proxy in the region; see Member.Weight
	Selects func(selector string) bool // whether a proxy with this selector serves the route
	// Sticky keeps users in their region. A request does not move to another region just because a dial is
	// slow.
	Sticky bool
}

// relayed is the part of a group that changes as proxies in other regions join and leave.
type relayed struct {
	Relay
	standIn []member // placeholder used when there are no proxies; may be empty

	mu   sync.Mutex // serializes updates of last
	last atomic.Pointer[relayedMembers]
}

type relayedMembers struct {
	of      []regionAt
	members []member
}

type regionAt struct {
	*Region
	list *[]*Upstream
}

// RelayedGroup is like Group, for a route that also uses proxies in other regions. It never returns nil: a
// group without upstreams gets a placeholder whose error explains the problem. The members must not belong to
// other regions.
func (p *Pool) RelayedGroup(region string, members []Member, relay Relay) *Group {
	g, r := p.Group(region, members), &relayed{Relay: relay}
	if g == nil {
		g = &Group{byDistance: make([][]member, distances)}
		// Cannot fail, because the URL is valid.
		none, _ := p.newUpstream(Config{URL: NodeURL + "none", Connect: time.Second})
		r.standIn = []member{{none.forRoute(relay.Route), " " + none.Name, 1}}
	}
	for remote := range relay.Weights {
		g.retryFor = max(g.retryFor, 2*remote.connect)
	}
	g.relayed = r
	return g
}

// forRoute returns an upstream that represents node u in one route.
func (u *Upstream) forRoute(route string) *Upstream {
	own := &Upstream{Name: u.Name, URL: u.URL, config: u.config, dialer: u.dialer, pool: u.pool, nodes: u.nodes,
		connections: u}
	own.config.Route = route
	own.health.Upstream, own.health.IsNode, own.health.Log = u.Name, true, u.pool.log
	own.addresses.Store(&[]*Upstream{own})
	return own
}

// members returns the current members. The list is rebuilt lazily after a change, which costs about as much
// as drawing one member.
func (r *relayed) members() []member {
	if last := r.last.Load(); last.isCurrent() {
		return last.members
	}

	r.mu.Lock()
	defer r.mu.Unlock()
	last := r.last.Load()
	if last.isCurrent() {
		return last.members
	}

	known := map[*Upstream]member{}
	if last != nil {
		for _, m := range last.members {
			known[m.connections] = m
		}
	}

	next := &relayedMembers{}
	for region, weight := range r.Weights {
		list := region.proxies.Load()
		next.of = append(next.of, regionAt{region, list})
		for _, u := range *list {
			if m, ok := known[u]; ok {
				next.members = append(next.members, m)
			} else if r.Selects(u.link.selector) {
				next.members = append(next.members,
					member{u.forRoute(r.Route), region.name + " " + u.Name, float64(max(weight, 1))})
			}
		}
	}

	if len(next.members) == 0 {
		next.members = r.standIn
	}
	r.last.Store(next)
	return next.members
}

// isCurrent reports whether all regions still have the same proxies.
func (m *relayedMembers) isCurrent() bool {
	return m != nil && !slices.ContainsFunc(m.of, func(r regionAt) bool { return r.proxies.Load() != r.list })
}

// Proxies yields each Region proxy that any of the groups use, with the first route that uses it. Each
// yielded Upstream represents the connections shared by all routes. A silent proxy is omitted if another
// proxy in its region is working. The running time does not grow with the number of routes times the number
// of proxies.
func Proxies(groups []*Group) iter.Seq2[string, *Upstream] {
	return func(yield func(route string, u *Upstream) bool) {
		rest := map[*Region][]*Upstream{} // proxies that have not been yielded yet
		for _, g := range groups {
			if g == nil || g.relayed == nil {
				continue
			}

			for region := range g.relayed.Weights {
				all, seen := rest[region]
				if !seen {
					all = region.inUse()
				}

				others := all[:0]
				for _, u := range all {
					if !g.relayed.Selects(u.link.selector) {
						others = append(others, u)
					} else if !yield(g.relayed.Route, u) {
						return
					}
				}
				rest[region] = others
			}
		}
	}
}

// inUse returns a new slice of the proxies that may receive requests.
func (r *Region) inUse() []*Upstream {
	all := slices.Clone(*r.proxies.Load())
	if slices.ContainsFunc(all, func(u *Upstream) bool { return !u.Silent() && u.health.Healthy() }) {
		return slices.DeleteFunc(all, (*Upstream).Silent)
	}
	return all
}
