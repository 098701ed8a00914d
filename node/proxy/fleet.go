package proxy

import (
	"cmp"
	"net/http"
	"slices"
	"time"

	"github.com/iapmesh/iapmesh/node/proxy/upstream"
	"github.com/iapmesh/iapmesh/node/resource"
)

// A proxy keeps no per-server state for a fleet, because a fleet can have thousands of servers and users can
// type any name. It plans only how to reach each region, and creates a server's upstream for a single
// connection.

// standIn is a placeholder for a region's servers in the plan. It is never dialed.
const standIn = "ssh://server.invalid:22"

var noSuchServer = answer{status: http.StatusNotFound, code: "no_such_server", own: ownIfBehind,
	title: "There is no such server", text: "Check the name before the first dot."}

// planFleet is like planUpstreams, but for a fleet. The route's own group contains only the proxies of other
// regions, so that they are probed.
func (p *Proxy) planFleet(n *plan, rp *routePlan) {
	rp.regions, rp.fleet = map[string]*routePlan{}, new(fleetLogins)
	if before := p.plan.Load().named(rp.route.Name); before != nil && before.fleet != nil {
		rp.fleet = before.fleet
	}

	var relayed []upstream.Member
	for _, u := range rp.route.Upstreams {
		if rp.regions[u.Region] != nil {
			continue
		}
		m := upstream.Member{Region: u.Region, Config: upstream.Config{URL: standIn}}
		rp.regions[u.Region] = &routePlan{route: rp.route, kind: rp.kind}
		p.planUpstreams(n, rp.regions[u.Region], []upstream.Member{m})
		if len(rp.regions[u.Region].relayed) > 0 {
			relayed = append(relayed, m)
		}
	}
	p.planUpstreams(n, rp, relayed)
}

// pickServer is like pick, but for a fleet. It makes no connections or DNS lookups.
func (x *exchange) pickServer() bool {
	server, ok := x.req.View.Config.Server(x.req.Route, x.req.Host)
	if !ok {
		// Let the gate refuse an unknown server, so that unauthenticated clients cannot discover server names.
		return true
	}

	regionPlan := x.route.regions[server.Region]
	x.serverGroup = regionPlan.upstreams
	if x.localOnly {
		x.serverGroup = regionPlan.local
	}
	if x.serverGroup == nil {
		return false
	}

	if hasStandIn(x.serverGroup) {
		x.serverGroup = x.p.serverGroup(x.req.Route, server)
	}
	if x.serverGroup == nil {
		return false
	}

	x.upstream = x.serverGroup.Pick()
	x.req.Upstream = x.upstream.Name
	return true
}

// hasStandIn reports whether g contains the placeholder, which means that this proxy connects directly to the
// servers that g represents.
func hasStandIn(g *upstream.Group) bool {
	return slices.ContainsFunc(g.Fixed(), func(u *upstream.Upstream) bool { return u.Name == standIn })
}

// serverGroup returns a new group for a single connection to server, or nil if the server's URL is invalid.
func (p *Proxy) serverGroup(r *resource.Route, server resource.Upstream) *upstream.Group {
	return p.upstreams.Alone(upstream.Config{URL: server.URL,
		Connect: cmp.Or(time.Duration(r.ConnectTimeout), p.cfg.ConnectWait)})
}
