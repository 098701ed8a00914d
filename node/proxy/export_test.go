package proxy

import (
	"io"

	"github.com/iapmesh/iapmesh/internal/identity"
	"github.com/iapmesh/iapmesh/node/proxy/gate"
	"github.com/iapmesh/iapmesh/node/proxy/gateway"
	"github.com/iapmesh/iapmesh/node/proxy/internal/shed"
	"github.com/iapmesh/iapmesh/node/signin/session"
	"github.com/iapmesh/iapmesh/node/state"
)

// SetGateway replaces the gateway of a scheme. Call it before any request. A nil f removes the gateway.
func (p *Proxy) SetGateway(scheme string, f gateway.Func) { p.gateways[scheme] = f }

// OpenQuota takes one slot of a user's connection quota, as another open connection would.
func (p *Proxy) OpenQuota(subject string) (*gate.Quota, error) {
	return p.gate.OpenQuota(gate.Caller{Session: &session.Session{Identity: identity.Identity{Subject: subject}}})
}

// PlanFor returns the proxy's plan for a view, as an opaque value.
func (p *Proxy) PlanFor(view *state.View) *plan { return p.planFor(view) }

// SetLimits replaces the process's memory and file limits. Call it before any request.
func (p *Proxy) SetLimits(memory, files int64) {
	p.limiter = shed.New(shed.Config{Memory: memory, StreamMemory: memory, Files: files,
		LiveMemory: func() int64 { return 0 }})
}

// EarlierHops parses a value of X-Iapmesh-Hops.
func EarlierHops(value string) []string { return earlierHops(map[string][]string{headerHops: {value}}) }

// LentBulkBuffers returns how many downloads hold a bulk buffer.
func (p *Proxy) LentBulkBuffers() int { return int(p.bulk.lent.Load()) }

// Join relays one direction of a WebSocket.
func (p *Proxy) Join(to, from io.ReadWriteCloser) { p.join(to, from) }

// Route returns the plan of a route, as an opaque value.
func (n *plan) Route(name string) *routePlan { return n.named(name) }

// IsUsedByHealthChecks reports whether the health checks of all routes consult this plan.
func (n *plan) IsUsedByHealthChecks() bool {
	for _, rp := range n.ordered {
		if rp.plan.Load() != n {
			return false
		}
	}
	return true
}
