package proxy

import (
	"context"
	"maps"
	"slices"

	"github.com/iapmesh/iapmesh/node/resource"
)

var WarningsOfLogins = loginWarnings

func (p *Proxy) HasProbe(r *resource.Route) bool { return p.probeOf(r) != nil }

func (p *Proxy) GatewaySchemes() []string { return slices.Collect(maps.Keys(p.gateways)) }

// RunLogins runs only the part of Run that retries failed upstream logins.
func (p *Proxy) RunLogins(ctx context.Context) error {
	p.logins.Run(ctx)
	return nil
}
