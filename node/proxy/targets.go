package proxy

import (
	"cmp"
	"context"
	"maps"
	"slices"
	"strings"
	"time"

	"github.com/iapmesh/iapmesh/node/proxy/upstream"
)

// Target is an upstream, or a proxy of another region, to which this node sends the requests of some routes.
type Target struct {
	Config upstream.Config
	Routes []string // sorted
	// Try checks the target once; see upstream.Pool.Try. If the check fails, the node keeps checking and raises
	// a warning. Try is nil for a fleet's servers, which have only LogIn.
	Try func(context.Context) (status int, err error)
	// LogIn tries to log in to each of the route's accounts on behalf of the administrator caller, with limit
	// as the timeout for each. For Kubernetes and MCP, the account name is empty. It stops at an error that
	// would also affect the other accounts. LogIn is nil unless the mesh logs in to the target.
	LogIn func(ctx context.Context, caller string, limit time.Duration) map[string]error
}

// Targets returns the targets of the routes that this node serves. An HTTP upstream has one target per route
// and host. Any other upstream has one target shared by all routes with the same connection settings, unless
// the mesh logs in to it.
func (p *Proxy) Targets() []*Target {
	served := p.served()
	slices.SortFunc(served, func(a, b *routePlan) int { return cmp.Compare(a.route.Name, b.route.Name) })

	var out []*Target
	shared := map[upstream.Config]*Target{}
	for _, rp := range served {
		if rp.fleet != nil {
			out = append(out, p.fleetTargets(rp)...)
		}

		for _, c := range p.configsOf(rp) {
			switch {
			case p.probeOf(rp.route) != nil && !strings.HasPrefix(c.URL, upstream.NodeURL):
				t := p.newTarget(rp, c, "")
				t.LogIn = p.checkLogins(rp, c.URL, "")
				out = append(out, t)
			case c.HealthOf != "":
				for _, host := range rp.checkedHosts() {
					out = append(out, p.newTarget(rp, c, host))
				}
			default:
				c.Route, c.Answer = "", defaultTimeout
				if shared[c] == nil {
					shared[c] = p.newTarget(rp, c, "")
					out = append(out, shared[c])
				}
				shared[c].Routes = slices.Compact(append(shared[c].Routes, rp.route.Name))
			}
		}
	}
	return out
}

// checkedHosts returns the hosts for which doctor checks an HTTP upstream.
func (rp *routePlan) checkedHosts() []string {
	if len(rp.http.Hosts) == 0 {
		return []string{rp.http.DefaultHost}
	}
	return slices.Sorted(maps.Keys(rp.http.Hosts))
}

// configsOf returns the configurations of a route's upstreams, and of the other regions' proxies through
// which the route is relayed.
func (p *Proxy) configsOf(rp *routePlan) (all []upstream.Config) {
	for _, u := range rp.upstreams.Upstreams() {
		if u.IsNode() && !p.cfg.DialsOut {
			all = append(all, u.Config())
		}
	}
	for _, m := range rp.members {
		all = append(all, m.Config)
	}
	return all
}

func (p *Proxy) newTarget(rp *routePlan, c upstream.Config, host string) *Target {
	return &Target{Config: c, Routes: []string{rp.route.Name},
		Try: func(ctx context.Context) (int, error) { return p.upstreams.Try(ctx, c, host) }}
}
