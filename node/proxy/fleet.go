package proxy

import (
	"cmp"
	"context"
	"net/http"
	"slices"
	"time"

	"github.com/iapmesh/iapmesh/node/internal/gateway/probe"
	"github.com/iapmesh/iapmesh/node/resource"
	"github.com/iapmesh/iapmesh/node/upstream"
)

// A proxy keeps nothing for each server of a fleet: there are thousands, and users type their names. It plans
// only how each region is reached, and makes the upstream of a server for one connection.

// standIn takes the place of a region's servers in the plan. Nothing connects to it.
const standIn = "ssh://server.invalid:22"

var noSuchServer = answer{status: http.StatusNotFound, code: "no_such_server",
	title: "There is no such server", text: "Check the name before the first dot."}

// planFleet is planUpstreams for a fleet. The route's own group has only the proxies of other regions, so
// that these are probed.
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
		if n.relayed[u.Region] && !p.cfg.DialsOut {
			relayed = append(relayed, m)
		}
	}
	p.planUpstreams(n, rp, relayed)
}

// pickServer is pick for a fleet. It connects to nothing, and looks nothing up.
func (x *exchange) pickServer() bool {
	server, ok := x.req.View.Config.Server(x.req.Route, x.req.Host)
	if !ok {
		return true // the gate refuses it, so that strangers do not learn which names there are
	}
	way := x.route.regions[server.Region]
	x.serverGroup = way.upstreams
	if x.localOnly {
		x.serverGroup = way.local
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

// hasStandIn reports whether this proxy itself connects to the servers that a group stands for.
func hasStandIn(g *upstream.Group) bool {
	return slices.ContainsFunc(g.Fixed(), func(u *upstream.Upstream) bool { return u.Name == standIn })
}

// serverGroup makes the group for one connection to a server; nil if its URL is not valid.
func (p *Proxy) serverGroup(r *resource.Route, server resource.Upstream) *upstream.Group {
	return p.upstreams.Alone(upstream.Config{URL: server.URL,
		Connect: cmp.Or(time.Duration(r.ConnectTimeout), p.cfg.ConnectWait)})
}

// fleetTarget has doctor say that it has not checked the servers to which this proxy connects.
func fleetTarget(r *resource.Route) *Target {
	unproved := &probe.Unproved{Cause: "proxies do not check a fleet's servers until a login fails",
		Remedy: "log in to a few of the servers"}
	return &Target{Config: upstream.Config{URL: fleetLogin(r).Upstream},
		Routes: []string{r.Name},
		Try:    func(context.Context) (int, error) { return 0, unproved },
		LogIn: func(context.Context, string, time.Duration) map[string]error {
			return map[string]error{"": unproved}
		}}
}
