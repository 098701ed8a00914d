package proxy

import (
	"cmp"
	"context"
	"slices"

	"github.com/iapmesh/iapmesh/node/upstream"
)

// Target is an upstream, or a proxy of another region, to which this node sends the requests of some routes.
type Target struct {
	Config upstream.Config
	Routes []string // sorted
	// Try asks it once: see upstream.Pool.Try.
	Try func(context.Context) (status int, err error)
}

// Targets lists the targets of the routes that this node serves. Routes that connect alike share one.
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
			if known[c] == nil {
				known[c] = &Target{Config: c, Try: func(ctx context.Context) (int, error) {
					return p.upstreams.Try(ctx, c, host)
				}}
				out = append(out, known[c])
			}
			known[c].Routes = slices.Compact(append(known[c].Routes, rp.route.Name))
		}
	}
	return out
}
