package proxy

import "github.com/iapmesh/iapmesh/node/internal/gateway"

// SetGateway replaces the gateway of a scheme, before any request. Nil: there is none.
func (p *Proxy) SetGateway(scheme string, f gateway.Func) { p.gateways[scheme] = f }
