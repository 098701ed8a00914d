package proxy

import "github.com/iapmesh/iapmesh/node/internal/proxying/shed"

// Limiter returns the memory budget.
func (p *Proxy) Limiter() *shed.Limiter { return p.limiter }
