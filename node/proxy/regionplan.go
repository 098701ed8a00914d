package proxy

import (
	"slices"

	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node/proxy/upstream"
	"github.com/iapmesh/iapmesh/node/state"
)

// A plan records the regions through which a route is relayed, but not their proxies. It therefore stays
// valid when a proxy joins or leaves, and only that region's proxy list is rebuilt.

// farRegion holds the proxies of another region.
type farRegion struct {
	*upstream.Region
	at *keyring.Snapshot // the snapshot from which the proxy list was built
}

// farRegionAt returns the named region, with its proxies as of view or a later view. The caller must hold
// p.mu.
func (p *Proxy) farRegionAt(name string, view *state.View) *upstream.Region {
	r := p.regions[name]
	switch {
	case r == nil:
		r = &farRegion{Region: p.upstreams.NewRegion(name, p.cfg.ConnectWait)}
		p.regions[name] = r
	case view.Keyring.Revision.Before(r.at.Revision):
		return r.Region
	}

	if r.at == nil || !view.Keyring.SameProxiesIn(r.at, name) {
		var proxies []upstream.Proxy
		for _, n := range view.Keyring.ProxiesIn(name) {
			// Skip an absent node. Rollouts do not wait for it, so its view of the configuration may be stale.
			if view.Keyring.Absent(n) {
				continue
			}
			proxies = append(proxies, upstream.Proxy{ID: n.ID, Name: n.Name, Selector: n.RouteSelector,
				Silent: n.Silent || n.State == keyring.NodeExpired})
		}
		r.Set(proxies)
	}
	r.at = view.Keyring
	return r.Region
}

// keepRegions forgets the regions through which no route of the plan is relayed. The caller must hold p.mu.
func (p *Proxy) keepRegions(n *plan) {
	for name, r := range p.regions {
		if !n.relayed[name] {
			r.CloseIdle()
			delete(p.regions, name)
		}
	}
}

// carryOver reports whether n is still valid for view. If so, it updates the regions' proxy lists from view.
// The caller must hold p.mu.
func (p *Proxy) carryOver(n *plan, view *state.View) bool {
	if n.view.Config != view.Config || n.private != view.Keyring.IsPrivate(p.cfg.Node) {
		return false
	}
	for name := range p.regions {
		p.farRegionAt(name, view)
	}
	if !view.Revision.Before(n.checked.Load().Revision) {
		n.checked.Store(view)
	}
	return true
}

// planUpstreams sets the upstream groups of a route. Upstreams in other regions are reached only through
// those regions' proxies, even if there are none: in this region, the same address may belong to a different
// server.
func (p *Proxy) planUpstreams(n *plan, rp *routePlan, members []upstream.Member) {
	// Other proxies reject a private node's requests, and other regions' addresses are meaningless in its
	// network.
	if n.private {
		members = slices.DeleteFunc(members, func(m upstream.Member) bool { return m.Region != p.cfg.Region })
	}
	if len(members) == 0 {
		return
	}

	relay := upstream.Relay{Route: rp.route.Name, Weights: map[*upstream.Region]int{},
		Selects: rp.route.Selected, Sticky: rp.route.Affinity || rp.kind.sessions}
	var local []upstream.Member
	for _, m := range members {
		switch {
		case m.Region == "" || m.Region == p.cfg.Region:
			local = append(local, m)
		case p.relays():
			rp.relayed = append(rp.relayed, m.Region)
			relay.Weights[p.farRegionAt(m.Region, n.view)] += max(m.Weight, 1)
		}
	}

	if p.cfg.DialsOut && !slices.ContainsFunc(local, func(m upstream.Member) bool { return m.Region != "" }) {
		local = nil
	}
	rp.members = local
	if len(local) > 0 {
		rp.local = p.upstreams.Group(p.cfg.Region, local)
	} else {
		rp.local = p.upstreams.Group(p.cfg.Region, []upstream.Member{{Config: upstream.Config{
			URL: upstream.NodeURL + "none", Route: rp.route.Name, Connect: p.cfg.ConnectWait}}})
	}

	rp.upstreams = rp.local
	if len(relay.Weights) > 0 {
		rp.upstreams = p.upstreams.RelayedGroup(p.cfg.Region, local, relay)
	}
}

// relays reports whether this node sends requests to the proxies of other regions.
func (p *Proxy) relays() bool { return p.cfg.DialNode != nil && !p.cfg.DialsOut }
