package proxy

import (
	"context"
	"slices"
	"time"

	"github.com/iapmesh/iapmesh/node/proxy/healthcheck"
	"github.com/iapmesh/iapmesh/node/proxy/upstream"
)

// CheckHealthOnce runs a route's health check, and reports whether its first upstream is still in load
// balancing.
func (p *Proxy) CheckHealthOnce(ctx context.Context, route string) bool {
	g := p.planFor(p.cfg.Views.Load()).named(route).upstreams
	p.upstreams.Every = time.Millisecond
	p.upstreams.Check(ctx, []*upstream.Group{g})
	return g.Fixed()[0].Healthy()
}

// NeedsHTTPCheck reports whether the HTTP health of any route is suspect or unhealthy.
func (p *Proxy) NeedsHTTPCheck() bool {
	return slices.ContainsFunc(p.served(), func(rp *routePlan) bool {
		return len(rp.http.Due(func(*healthcheck.Address) bool { return true }, time.Hour)) > 0
	})
}
