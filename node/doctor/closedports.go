package doctor

import (
	"cmp"
	"context"
	"maps"
	"slices"
	"sync"
	"time"

	"github.com/iapmesh/iapmesh/cluster/fleet/fanout"
	"github.com/iapmesh/iapmesh/internal/diag"
	"github.com/iapmesh/iapmesh/internal/wait"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node/state"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

const (
	retryPortsEvery = 15 * time.Second
	maxClosedPorts  = 16 // a node's report holds at most this many warnings of one kind
)

// closedPorts tracks the HTTPS listeners that a doctor run found unreachable. Nodes do not look for such
// ports on their own, because they are on different networks than users. The zero value is ready to use.
type closedPorts struct {
	mu       sync.Mutex
	warnings map[string]*iapmeshv1.Warning // by proxy ID; guarded by mu, and never modified in place
}

func (p *closedPorts) load() map[string]*iapmeshv1.Warning {
	p.mu.Lock()
	defer p.mu.Unlock()
	return p.warnings
}

// learn updates the warnings from the results of port checks. A port that no other node has probed keeps its
// previous state.
func (p *closedPorts) learn(ring []*keyring.Node, checks []*iapmeshv1.Check, now time.Time) {
	byNode := map[string][]*iapmeshv1.Check{}
	for _, c := range checks {
		if id := portOwner(c); c.Code != diag.CheckGossipPort {
			byNode[id] = append(byNode[id], c)
		}
	}

	p.mu.Lock()
	defer p.mu.Unlock()
	next := map[string]*iapmeshv1.Warning{}
	for _, n := range ring {
		before := p.warnings[n.ID]
		switch cause, tried := judgePort(n, byNode[n.ID]); {
		case len(next) == maxClosedPorts:
		case cause != "":
			next[n.ID] = &iapmeshv1.Warning{Kind: iapmeshv1.WarningKind_WARNING_KIND_USER_PORT, Subject: n.ID,
				Since: cmp.Or(before.GetSince(), state.Stamp(now)),
				Text:  "doctor found that other nodes cannot reach the " + listenerOf(n) + ": " + cause}
		case before != nil && !tried && len(ring) > 1:
			next[n.ID] = before
		}
	}
	p.warnings = next
}

// judgePort returns the cause if a node's port is closed, and reports whether another node has probed it.
func judgePort(n *keyring.Node, checks []*iapmeshv1.Check) (cause string, tried bool) {
	isOther := func(name string) bool { return name != n.Region+"/"+n.Name }
	for _, c := range checks {
		if c.Result == iapmeshv1.CheckResult_CHECK_RESULT_FINDING {
			cause = c.Cause
		}
		tried = tried || slices.ContainsFunc(c.Nodes, isOther)
	}
	return cause, tried
}

// ring returns the nodes whose ports are probed by other nodes.
func (r *round) ring() []*keyring.Node {
	return slices.DeleteFunc(r.view.Keyring.NodesByRegion(), func(n *keyring.Node) bool { return !inRing(n) })
}

// Warnings returns a warning for each HTTPS listener that is still unreachable.
//
// Doctor reports a closed port as a finding only if users are sent to that exact address, because firewalls
// and NAT may treat connections from nodes differently than connections from users.
func (m *Mesh) Warnings() []*iapmeshv1.Warning {
	return slices.SortedFunc(maps.Values(m.closed.load()), func(a, b *iapmeshv1.Warning) int {
		return cmp.Compare(a.Subject, b.Subject)
	})
}

// RetryPorts periodically rechecks the closed ports until ctx is canceled. It makes no calls while no port is
// closed.
func (m *Mesh) RetryPorts(ctx context.Context, interval time.Duration) {
	for range wait.Ticks(ctx, cmp.Or(interval, retryPortsEvery)) {
		if closed := m.closed.load(); len(closed) > 0 {
			m.newRound().retryPorts(ctx, closed)
		}
	}
}

func (r *round) retryPorts(ctx context.Context, closed map[string]*iapmeshv1.Warning) {
	ring := r.ring()
	asked := map[*keyring.Node]bool{}
	for i, n := range ring {
		for offset := 0; closed[n.ID] != nil && offset <= min(witnesses, len(ring)-1); offset++ {
			asked[ring[(i-offset+len(ring))%len(ring)]] = true
		}
	}
	fanout.Each(slices.Collect(maps.Keys(asked)), func(n *keyring.Node) {
		_, _ = r.checkNode(ctx, n) // a missing response proves nothing about the port
	})
	checks := combinePorts(r.view, r.out.all(), r.answered)
	// Drop the results for other ports, because only some of the nodes that probe them were queried.
	checks = slices.DeleteFunc(checks, func(c *iapmeshv1.Check) bool { return closed[portOwner(c)] == nil })
	// Skip the update if a full doctor run has finished in the meantime, because its results are more complete.
	if maps.Equal(r.closed.load(), closed) {
		r.closed.learn(ring, checks, r.Now())
	}
}
