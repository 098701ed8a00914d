package reverse

import (
	"cmp"
	"slices"
	"sync"

	"github.com/iapmesh/iapmesh/internal/feature"
	"github.com/iapmesh/iapmesh/internal/rendezvous"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node/resource"
	"github.com/iapmesh/iapmesh/node/state"
)

const (
	fewCallers    = 8 // up to which a site connects to each
	perRegion     = 2 // relays that a site keeps in each region of its callers
	minRelays     = 3
	maxRelays     = 16
	allRelays     = 6000 // of all sites together, as long as each has minRelays
	maxCandidates = 24   // proxies that a site tries as relays, beside control nodes
)

// Plan says to which nodes a site connects. The site and its callers compute it, each from its own view.
type Plan struct {
	// Direct are the ids of the nodes to which it connects in any case.
	Direct []string
	// Relays are the proxies that it tries in this order, until it has connections to Keep of them.
	Relays []Relay
	Keep   int
	// Control are the ids of the control nodes. It connects to them if it reaches no relay.
	Control []string
	// Callers is how many proxies send it requests.
	Callers int
}

// Relay is a proxy that can pass on the connections of others.
type Relay struct{ ID, Region string }

// Wanted lists the nodes to which the site connects while it cannot reach some. It goes on trying those.
func (p *Plan) Wanted(fails func(node string) bool) []string {
	ids, kept := slices.Clone(p.Direct), 0
	for _, r := range p.Relays {
		if kept == p.Keep {
			break
		}
		ids = append(ids, r.ID)
		if !fails(r.ID) {
			kept++
		}
	}
	if kept == 0 {
		ids = append(ids, p.Control...)
	}
	slices.Sort(ids)
	return slices.Compact(ids)
}

// Has reports whether a node is one of Relays.
func (p *Plan) Has(relay string) bool {
	return slices.ContainsFunc(p.Relays, func(r Relay) bool { return r.ID == relay })
}

// Planner makes plans. After a change it reads only the nodes of the regions that have changed. The zero
// value works.
type Planner struct {
	mu   sync.Mutex
	last *directory // guarded by mu
}

// directory has what all plans need to know of the nodes. It never changes.
type directory struct {
	of      *keyring.Snapshot
	regions map[string]*region
	open    []*region // those with proxies
	sites   int
}

type region struct {
	name    string
	sites   int
	proxies []proxy // that users and sites can reach
}

type proxy struct {
	id, selector string
	key          rendezvous.Key
	relays       bool // it has the feature
	silent       bool
}

// UsesRelays reports whether a node's program knows relays.
func UsesRelays(n *keyring.Node) bool { return slices.Contains(n.Features, feature.Relay) }

func isOpen(n *keyring.Node) bool { return !n.Addresses.DialOut && !n.Private }

func (p *Planner) directory(s *keyring.Snapshot) *directory {
	p.mu.Lock()
	defer p.mu.Unlock()
	last := p.last
	if last != nil && s.SameNodes(last.of) {
		return last
	}
	d := &directory{of: s, regions: map[string]*region{}}
	for _, name := range s.Regions() {
		var r *region
		if last != nil && s.SameProxiesIn(last.of, name) {
			r = last.regions[name]
		}
		if r == nil {
			r = readRegion(s, name)
		}
		d.regions[name] = r
		d.sites += r.sites
		if len(r.proxies) > 0 {
			d.open = append(d.open, r)
		}
	}
	p.last = d
	return d
}

func readRegion(s *keyring.Snapshot, name string) *region {
	r := &region{name: name}
	for _, n := range s.ProxiesIn(name) {
		if n.Addresses.DialOut {
			r.sites++
		}
		if isOpen(n) {
			r.proxies = append(r.proxies, proxy{id: n.ID, selector: n.RouteSelector, key: rendezvous.KeyOf(n.ID),
				relays: UsesRelays(n), silent: n.Silent || n.State != keyring.NodeActive})
		}
	}
	return r
}

// Plan returns the plan of the site with this id. It is empty for a node that is not trusted.
func (p *Planner) Plan(v *state.View, id string) *Plan {
	site, plan := v.Keyring.Nodes[id], &Plan{}
	if site == nil || !site.Trusted() {
		return plan
	}
	d, calls := p.directory(v.Keyring), callsOf(v, site)
	var callers []string // all, where the site may connect to all
	regions, old := 0, !UsesRelays(site)
	for _, r := range d.open {
		before := plan.Callers
		for _, n := range r.proxies {
			if !calls(r, n) {
				continue
			}
			plan.Callers++
			if old || plan.Callers <= fewCallers {
				callers = append(callers, n.id)
			}
			if !n.relays {
				plan.Direct = append(plan.Direct, n.id)
			}
		}
		if plan.Callers > before {
			regions++
		}
	}
	controls := v.Keyring.ControlNodes()
	for _, n := range controls {
		plan.Control = append(plan.Control, n.ID)
		if !UsesRelays(n) {
			plan.Direct = append(plan.Direct, n.ID)
		}
	}
	if old {
		plan.Direct = append(callers, plan.Control...)
		return plan
	}
	share := allRelays / max(d.sites, 1)
	plan.Keep = max(minRelays, min(perRegion*regions, plan.Callers, maxRelays, share))
	if plan.Callers <= fewCallers && plan.Callers+len(controls) <= share {
		plan.Direct, plan.Keep = append(callers, plan.Control...), minRelays
		if plan.Callers == 0 {
			plan.Keep = 0
		}
	}
	plan.Relays = d.candidates(rendezvous.KeyOf(id), calls)
	for _, n := range controls { // a site may reach nothing else
		if n.HasRole(keyring.RoleProxy) && isOpen(n) && UsesRelays(n) && !plan.Has(n.ID) {
			plan.Relays = append(plan.Relays, Relay{n.ID, n.Region})
		}
	}
	return plan
}

// callsOf returns whether a proxy sends requests to the site: it is of another region, and serves a route
// with an upstream there.
func callsOf(v *state.View, site *keyring.Node) func(*region, proxy) bool {
	var routes []*resource.Route
	for _, r := range v.Config.Routes {
		if slices.ContainsFunc(r.Upstreams, func(u resource.Upstream) bool { return u.Region == site.Region }) &&
			v.Selects(site, r) {
			routes = append(routes, r)
		}
	}
	bySelector := map[string]bool{}
	return func(r *region, n proxy) bool {
		if r.name == site.Region || len(routes) == 0 {
			return false
		}
		if n.selector == "" {
			return true
		}
		calls, known := bySelector[n.selector]
		if !known {
			calls = slices.ContainsFunc(routes, func(r *resource.Route) bool { return r.Selected(n.selector) })
			bySelector[n.selector] = calls
		}
		return calls
	}
}

// candidates has callers before other proxies, and silent ones last.
func (d *directory) candidates(site rendezvous.Key, calls func(*region, proxy) bool) (out []Relay) {
	for _, class := range []struct{ calls, silent bool }{{true, false}, {false, false}, {true, true},
		{false, true}} {
		out = d.appendInTurns(out, site, func(r *region, n proxy) bool {
			return n.relays && n.silent == class.silent && calls(r, n) == class.calls
		})
	}
	return out
}

// appendInTurns appends the best proxy of each region, then the second of each, and so on. Within a turn they
// are ordered by rank, so a region gets sites by its size.
func (d *directory) appendInTurns(out []Relay, site rendezvous.Key, takes func(*region, proxy) bool) []Relay {
	type ranked struct {
		rank  uint64
		relay Relay
		in    *region
	}
	var turn []ranked // what each region has given last
	for _, r := range d.open {
		turn = append(turn, ranked{in: r})
	}
	for len(turn) > 0 && len(out) < maxCandidates {
		next := turn[:0]
		for _, last := range turn {
			var best ranked
			for _, n := range last.in.proxies {
				rank := site.Rank(n.key)
				if rank > last.rank && (best.in == nil || rank < best.rank) && takes(last.in, n) {
					best = ranked{rank, Relay{n.id, last.in.name}, last.in}
				}
			}
			if best.in != nil {
				next = append(next, best)
			}
		}
		turn = next
		slices.SortFunc(turn, func(a, b ranked) int { return cmp.Compare(a.rank, b.rank) })
		for _, r := range turn[:min(len(turn), maxCandidates-len(out))] {
			out = append(out, r.relay)
		}
	}
	return out
}
