package proxy

import "github.com/iapmesh/iapmesh/node/proxy/internal/shed"

// Limiter returns the memory budget.
func (p *Proxy) Limiter() *shed.Limiter { return p.limiter }
