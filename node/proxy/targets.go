package proxy

import (
	"cmp"
	"context"
	"slices"
	"strings"
	"time"

	"github.com/iapmesh/iapmesh/node/upstream"
)

// Target is an upstream, or a proxy of another region, to which this node sends the requests of some routes.
type Target struct {
	Config upstream.Config
	Routes []string // sorted
	// Try asks it once: see upstream.Pool.Try. If it fails, the node goes on asking, and warns.
	Try func(context.Context) (status int, err error)
	// LogIn is nil unless the mesh logs in there. It tries each account of the route for the administrator
	// caller, and gives each this time. The account of Kubernetes and MCP is empty. It stops at an error that
	// the other accounts would have, too.
	LogIn func(ctx context.Context, caller string, limit time.Duration) map[string]error

	inUse []*upstream.Upstream // what stands for it in the routes
}

// Targets lists the targets of the routes that this node serves. Routes that connect alike share one,
// unless the mesh logs in there.
func (p *Proxy) Targets() []*Target {
	served := p.served()
	slices.SortFunc(served, func(a, b *routePlan) int { return cmp.Compare(a.route.Name, b.route.Name) })
	var out []*Target
	known := map[upstream.Config]*Target{}
	for _, rp := range served {
		if rp.regions[""] != nil || rp.regions[p.cfg.Region] != nil {
			out = append(out, fleetTarget(rp.route))
		}
		host := hostWithoutUser(rp.route)
		for _, c := range p.configsOf(rp) {
			c.Route, c.Answer = "", defaultTimeout // so that routes share it
			logsIn := p.probeOf(rp.route) != nil && !strings.HasPrefix(c.URL, upstream.NodeURL)
			t := known[c]
			if t == nil || logsIn {
				t = p.newTarget(c, host)
				out = append(out, t)
			}
			if logsIn {
				t.LogIn = p.checkLogins(rp.route, c.URL)
			} else {
				known[c] = t
			}
			t.Routes = slices.Compact(append(t.Routes, rp.route.Name))
			for _, u := range rp.upstreams.Fixed() {
				if u.Name == strings.TrimSuffix(c.URL, "/") {
					t.inUse = append(t.inUse, u)
				}
			}
		}
	}
	return out
}

// configsOf lists the upstreams of a route, and the proxies of other regions over which it leads.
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

func (p *Proxy) newTarget(c upstream.Config, host string) *Target {
	t := &Target{Config: c}
	t.Try = func(ctx context.Context) (int, error) {
		status, err := p.upstreams.Try(ctx, c, host)
		if err != nil || upstream.ServesNobody(status) {
			for _, u := range t.inUse {
				u.Doubt()
			}
		}
		return status, err
	}
	return t
}
