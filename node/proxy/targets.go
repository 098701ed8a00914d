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
	// Try asks it once: see upstream.Pool.Try.
	Try func(context.Context) (status int, err error)
	// LogIn is nil unless the mesh logs in there. It tries each account of the route for the administrator
	// caller, and gives each this time. The account of Kubernetes and MCP is empty. It stops at an error that
	// the other accounts would have, too.
	LogIn func(ctx context.Context, caller string, limit time.Duration) map[string]error
}

// Targets lists the targets of the routes that this node serves. Routes that connect alike share one,
// unless the mesh logs in there.
func (p *Proxy) Targets() []*Target {
	served := p.served()
	slices.SortFunc(served, func(a, b *routePlan) int { return cmp.Compare(a.route.Name, b.route.Name) })
	var out []*Target
	known := map[upstream.Config]*Target{}
	for _, rp := range served {
		host := hostWithoutUser(rp.route)
		for _, m := range rp.members {
			c := m.Config
			c.Route, c.Answer = "", defaultTimeout // so that routes share it
			try := func(ctx context.Context) (int, error) { return p.upstreams.Try(ctx, c, host) }
			if p.probeOf(rp.route) != nil && !strings.HasPrefix(c.URL, upstream.NodeURL) {
				out = append(out, &Target{c, []string{rp.route.Name}, try, p.checkLogins(rp.route, c.URL)})
				continue
			}
			if known[c] == nil {
				known[c] = &Target{Config: c, Try: try}
				out = append(out, known[c])
			}
			known[c].Routes = slices.Compact(append(known[c].Routes, rp.route.Name))
		}
	}
	return out
}
