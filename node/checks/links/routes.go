package links

import (
	"slices"

	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node/resource"
	"github.com/iapmesh/iapmesh/node/state"
)

// routeIndex knows which routes depend on which links. It does no work while all links are healthy.
type routeIndex struct {
	view     *state.View
	byRegion map[string][]*resource.Route // routes with an upstream in each region; nil until first needed
	relayed  map[string]bool              // see state.View.ProxyRegions
}

func newRouteIndex(v *state.View) *routeIndex { return &routeIndex{view: v} }

// into returns the routes that other regions forward to a region's proxies.
func (x *routeIndex) into(region string) []*resource.Route {
	if x.byRegion != nil {
		return x.byRegion[region]
	}

	x.byRegion, x.relayed = map[string][]*resource.Route{}, x.view.ProxyRegions()
	for _, r := range x.view.Config.Routes {
		for _, u := range r.Upstreams {
			routes := x.byRegion[u.Region]
			if x.relayed[u.Region] && (len(routes) == 0 || routes[len(routes)-1] != r) {
				x.byRegion[u.Region] = append(routes, r)
			}
		}
	}
	return x.byRegion[region]
}

// needs reports whether the mesh depends on connections from one node to another. Nodes also make optional
// dials, for example to look for a leader, and a firewall may block those on purpose. A proxy that dials out
// can use a relay instead, and has its own warning.
func (x *routeIndex) needs(from, to *keyring.Node) bool {
	switch {
	case from.Addresses.DialOut:
		return false
	case to.HasRole(keyring.RoleControl), to.HasRole(keyring.RoleAggregator):
		return true
	}
	return forwards(from) && slices.ContainsFunc(x.into(to.Region),
		func(r *resource.Route) bool { return x.view.Selects(from, r) && x.view.Selects(to, r) })
}

// forwards reports whether a node forwards users' requests to other regions.
func forwards(n *keyring.Node) bool {
	return n.State == keyring.NodeActive && n.HasRole(keyring.RoleProxy) && !n.Private && !n.Addresses.DialOut
}

// suffering returns the routes that a broken link leaves without a usable upstream on some proxy.
func (x *routeIndex) suffering(l *link, all map[pair]*link) (names []string) {
	sources := x.sources(l)
	for _, r := range x.into(l.to) {
		if slices.ContainsFunc(sources, func(from *keyring.Node) bool {
			return x.view.Selects(from, r) && x.blocked(l, from, r) &&
				(r.IsFleet() || !x.hasOtherUpstream(from, r, all))
		}) {
			names = append(names, r.Name)
		}
	}
	return names
}

// sources returns the proxies that a broken link affects. For a cut link, one stands for all proxies with the
// same route selector.
func (x *routeIndex) sources(l *link) (proxies []*keyring.Node) {
	if l.state == partial {
		for _, f := range l.failures {
			if forwards(f.from) && !slices.Contains(proxies, f.from) {
				proxies = append(proxies, f.from)
			}
		}
		return proxies
	}

	selectors := map[string]bool{}
	for _, n := range x.view.Keyring.NodesIn(l.from) {
		if forwards(n) && !selectors[n.RouteSelector] {
			selectors[n.RouteSelector] = true
			proxies = append(proxies, n)
		}
	}
	return proxies
}

// blocked reports whether a proxy can reach none of the proxies that serve a route at the end of a link. l
// may be nil.
func (x *routeIndex) blocked(l *link, from *keyring.Node, r *resource.Route) bool {
	if l == nil || !l.broken() {
		return false
	}

	return l.state == cut || !slices.ContainsFunc(x.view.Keyring.NodesIn(l.to), func(to *keyring.Node) bool {
		serves := to.State == keyring.NodeActive && to.HasRole(keyring.RoleProxy) && x.view.Selects(to, r)
		return serves && !slices.ContainsFunc(l.failures,
			func(f failure) bool { return f.from == from && f.to == to })
	})
}

// hasOtherUpstream reports whether a proxy can fail over to an upstream that is not behind a broken link.
func (x *routeIndex) hasOtherUpstream(from *keyring.Node, r *resource.Route, all map[pair]*link) bool {
	return slices.ContainsFunc(r.Upstreams, func(u resource.Upstream) bool {
		return u.Region == "" || x.relayed[u.Region] && !x.blocked(all[pair{from.Region, u.Region}], from, r)
	})
}
