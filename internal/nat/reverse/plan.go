package reverse

import (
	"cmp"
	"slices"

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

// Plan returns the plan of the site with this id. It is empty for a node that is not trusted.
func (p *Planner) Plan(v *state.View, id string) *Plan { return new(chooser).plan(p, v, id) }

// chooser makes the plans of one site, one after another. It ranks only the regions that have changed.
type chooser struct {
	config *resource.Configuration
	site   *keyring.Node
	key    rendezvous.Key
	routes []*resource.Route // that lead to the site
	// Whether proxies with a selector serve one of routes.
	bySelector map[string]bool
	regions    map[*region]*choice
}

// choice is what one region has for the site.
type choice struct {
	*region
	callers int
	old     []string          // the callers that lack the feature
	best    [classes][]ranked // as far as they were needed
	all     [classes]bool     // best is complete
}

type ranked struct {
	rank uint64
	Relay
}

// class orders relays: callers come before other proxies, and silent ones last.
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
	choices, regions := c.follow(v, site, d), 0
	for _, r := range choices {
		plan.Callers += r.callers
		plan.Direct = append(plan.Direct, r.old...)
		regions += min(r.callers, 1)
	}
	controls := v.Keyring.ControlNodes()
	for _, n := range controls {
		plan.Control = append(plan.Control, n.ID)
		if !UsesRelays(n) {
			plan.Direct = append(plan.Direct, n.ID)
		}
	}
	if !UsesRelays(site) {
		plan.Direct = append(c.callers(choices), plan.Control...)
		return plan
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
	for _, n := range controls { // a site may reach nothing else
		if n.HasRole(keyring.RoleProxy) && isOpen(n) && UsesRelays(n) && !plan.Has(n.ID) {
			plan.Relays = append(plan.Relays, Relay{n.ID, n.Region})
		}
	}
	return plan
}

// follow returns a choice for each region with proxies.
func (c *chooser) follow(v *state.View, site *keyring.Node, d *directory) (choices []*choice) {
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
		if !c.calls(r, n) {
			continue
		}
		out.callers++
		if !n.relays {
			out.old = append(out.old, n.id)
		}
	}
	return out
}

// calls reports whether a proxy sends requests to the site: it is of another region, and serves a route with
// an upstream there.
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

// candidates has, for each class, the best proxy of each region, then the second of each, and so on. Within a
// turn they are ordered by rank, so a region gets sites by its size.
func (c *chooser) candidates(choices []*choice) (out []Relay) {
	for of := range class(classes) {
		for place := 0; len(out) < maxCandidates; place++ {
			var turn []ranked
			for _, r := range choices {
				if place == len(r.best[of]) && !r.all[of] {
					c.rankNext(r, of)
				}
				if place < len(r.best[of]) {
					turn = append(turn, r.best[of][place])
				}
			}
			if len(turn) == 0 {
				break
			}
			slices.SortFunc(turn, func(a, b ranked) int { return cmp.Compare(a.rank, b.rank) })
			for _, r := range turn[:min(len(turn), maxCandidates-len(out))] {
				out = append(out, r.Relay)
			}
		}
	}
	return out
}

// rankNext adds one proxy to r.best, or notes that none is left.
func (c *chooser) rankNext(r *choice, of class) {
	var last, next ranked
	if known := r.best[of]; len(known) > 0 {
		last = known[len(known)-1]
	}
	for _, n := range r.proxies {
		rank := c.key.Rank(n.key)
		if rank > last.rank && (next.ID == "" || rank < next.rank) && n.relays && c.classOf(r.region, n) == of {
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
