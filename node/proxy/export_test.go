package proxy

import (
	"github.com/iapmesh/iapmesh/internal/identity"
	"github.com/iapmesh/iapmesh/node/internal/gateway"
	"github.com/iapmesh/iapmesh/node/internal/proxying/gate"
	"github.com/iapmesh/iapmesh/node/internal/proxying/shed"
	"github.com/iapmesh/iapmesh/node/session"
	"github.com/iapmesh/iapmesh/node/state"
)

// SetGateway replaces the gateway of a scheme, before any request. Nil: there is none.
func (p *Proxy) SetGateway(scheme string, f gateway.Func) { p.gateways[scheme] = f }

// OpenQuota stands for another connection of a user.
func (p *Proxy) OpenQuota(subject string) (*gate.Quota, error) {
	return p.gate.OpenQuota(gate.Caller{Session: &session.Session{Identity: identity.Identity{Subject: subject}}})
}

// PlanFor returns what stands for the plan of a view.
func (p *Proxy) PlanFor(view *state.View) *plan { return p.planFor(view) }

// SetLimits replaces the limits of the process, before any request.
func (p *Proxy) SetLimits(memory, files int64) {
	p.limiter = shed.New(shed.Config{Memory: memory, StreamMemory: memory, Files: files,
		LiveMemory: func() int64 { return 0 }})
}

// EarlierHops parses a value of X-Iapmesh-Hops.
func EarlierHops(value string) []string { return earlierHops(map[string][]string{headerHops: {value}}) }

// LentBulkBuffers returns how many downloads hold a bulk buffer.
func (p *Proxy) LentBulkBuffers() int { return int(p.bulk.lent.Load()) }
