package reverse

import (
	"cmp"
	"slices"

	"github.com/iapmesh/iapmesh/cluster/rendezvous"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node/resource"
	"github.com/iapmesh/iapmesh/node/state"
)

const (
	fewCallers    = 8 // a site with at most this many callers connects to each directly
	perRegion     = 2 // relays that a site keeps for each region that has callers
	minRelays     = 3
	maxRelays     = 16
	allRelays     = 6000 // relay budget shared by all sites, but each gets at least minRelays
	maxCandidates = 24   // proxies that a site tries as relays, not counting control nodes
)

// Plan specifies which nodes a site connects to. The site and its callers each compute it from their own
// view.
type Plan struct {
	// Direct lists the IDs of the nodes that the site always connects to.
	Direct []string
	// Relays lists the candidate relays. The site tries them in order until it is connected to Keep of them.
	Relays []Relay
	Keep   int
	// Control lists the IDs of the control nodes. The site connects to them if it cannot reach any relay.
	Control []string
	// Callers is the number of proxies that send requests to the site.
	Callers int
}

// Relay is a proxy that can forward connections for other nodes.
type Relay struct{ ID, Region string }

// Wanted returns the nodes that the site should connect to, given which nodes are failing. Failing nodes stay
// in the result, so that the site keeps retrying them.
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

// Has reports whether a node is in p.Relays.
func (p *Plan) Has(relay string) bool {
	return slices.ContainsFunc(p.Relays, func(r Relay) bool { return r.ID == relay })
}

// Plan returns the plan for the site with the given ID. The plan is empty if the node is not trusted.
func (p *Planner) Plan(v *state.View, id string) *Plan { return new(chooser).plan(p, v, id) }

// chooser computes successive plans for one site. It caches its rankings, and reranks only the regions that
// changed.
type chooser struct {
	config *resource.Configuration
	site   *keyring.Node
	key    rendezvous.Key
	routes []*resource.Route // the routes with an upstream at the site
	// bySelector caches, for each route selector, whether it selects any of the routes.
	bySelector map[string]bool
	regions    map[*region]*choice
}

// choice holds one region's callers and relay candidates for the site.
type choice struct {
	*region
	callers int
	best    [classes][]ranked // the top candidates per class, computed on demand
	all     [classes]bool     // whether best is complete for the class
}

type ranked struct {
	rank uint64
	Relay
}

// class is a proxy's priority as a relay, with lower values first. Proxies that send requests to the site
// themselves come before other proxies, and proxies that are not reporting to the leader come last.
type class int

const (
	noCaller class = 1
	silent   class = 2
	classes        = 4
)

func (c *chooser) plan(p *Planner, v *state.View, id string) *Plan {
	site, plan := v.Keyring.Nodes[id], &Plan{}
	if site == nil || !site.Trusted() {
		return plan
	}

	d := p.directory(v.Keyring)
	choices, regions := c.refresh(v, site, d), 0
	for _, r := range choices {
		plan.Callers += r.callers
		regions += min(r.callers, 1)
	}

	controls := v.Keyring.ControlNodes()
	for _, n := range controls {
		plan.Control = append(plan.Control, n.ID)
	}

	share := allRelays / max(d.sites, 1)
	plan.Keep = max(minRelays, min(perRegion*regions, plan.Callers, maxRelays, share))
	if plan.Callers <= fewCallers && plan.Callers+len(controls) <= share {
		plan.Direct, plan.Keep = append(c.callers(choices), plan.Control...), minRelays
		if plan.Callers == 0 {
			plan.Keep = 0
		}
	}

	plan.Relays = c.candidates(choices)
	for _, n := range controls { // a site may be able to reach only control nodes
		if n.HasRole(keyring.RoleProxy) && isOpen(n) && !plan.Has(n.ID) {
			plan.Relays = append(plan.Relays, Relay{n.ID, n.Region})
		}
	}
	return plan
}

// refresh updates the cached choices from the view, and returns one for each region with reachable proxies.
func (c *chooser) refresh(v *state.View, site *keyring.Node, d *directory) (choices []*choice) {
	if v.Config != c.config || site != c.site {
		*c = chooser{config: v.Config, site: site, key: rendezvous.KeyOf(site.ID), bySelector: map[string]bool{}}
		for _, r := range v.Config.Routes {
			if slices.ContainsFunc(r.Upstreams, func(u resource.Upstream) bool { return u.Region == site.Region }) &&
				v.Selects(site, r) {
				c.routes = append(c.routes, r)
			}
		}
	}

	regions := make(map[*region]*choice, len(d.open))
	for _, r := range d.open {
		regions[r] = c.regions[r]
		if regions[r] == nil {
			regions[r] = c.read(r)
		}
		choices = append(choices, regions[r])
	}
	c.regions = regions
	return choices
}

func (c *chooser) read(r *region) *choice {
	out := &choice{region: r}
	for _, n := range r.proxies {
		if c.calls(r, n) {
			out.callers++
		}
	}
	return out
}

// calls reports whether a proxy sends requests to the site. This is the case if the proxy is in another
// region and serves a route with an upstream in the site's region.
func (c *chooser) calls(r *region, n proxy) bool {
	if r.name == c.site.Region || len(c.routes) == 0 {
		return false
	}
	if n.selector == "" {
		return true
	}
	calls, known := c.bySelector[n.selector]
	if !known {
		calls = slices.ContainsFunc(c.routes, func(r *resource.Route) bool { return r.Selected(n.selector) })
		c.bySelector[n.selector] = calls
	}
	return calls
}

func (c *chooser) callers(choices []*choice) (ids []string) {
	for _, r := range choices {
		if r.callers == 0 {
			continue
		}
		for _, n := range r.proxies {
			if c.calls(r.region, n) {
				ids = append(ids, n.id)
			}
		}
	}
	return ids
}

// candidates returns the relays to try, in class order. Within a class, it takes the best proxy of each
// region, then the second best of each, and so on. Each round is sorted by rank, so regions receive sites in
// proportion to their size.
func (c *chooser) candidates(choices []*choice) (out []Relay) {
	for relayClass := range class(classes) {
		for place := 0; len(out) < maxCandidates; place++ {
			var round []ranked
			for _, r := range choices {
				if place == len(r.best[relayClass]) && !r.all[relayClass] {
					c.rankNext(r, relayClass)
				}
				if place < len(r.best[relayClass]) {
					round = append(round, r.best[relayClass][place])
				}
			}

			if len(round) == 0 {
				break
			}
			slices.SortFunc(round, func(a, b ranked) int { return cmp.Compare(a.rank, b.rank) })
			for _, r := range round[:min(len(round), maxCandidates-len(out))] {
				out = append(out, r.Relay)
			}
		}
	}
	return out
}

// rankNext appends the next best proxy of a class to r.best, or sets r.all if none is left.
func (c *chooser) rankNext(r *choice, of class) {
	var last, next ranked
	if known := r.best[of]; len(known) > 0 {
		last = known[len(known)-1]
	}
	for _, n := range r.proxies {
		rank := c.key.Rank(n.key)
		if rank > last.rank && (next.ID == "" || rank < next.rank) && c.classOf(r.region, n) == of {
			next = ranked{rank, Relay{n.id, r.name}}
		}
	}
	r.all[of] = next.ID == ""
	if !r.all[of] {
		r.best[of] = append(r.best[of], next)
	}
}

func (c *chooser) classOf(r *region, n proxy) (of class) {
	if !c.calls(r, n) {
		of += noCaller
	}
	if n.silent {
		of += silent
	}
	return of
}
