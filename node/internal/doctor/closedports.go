package doctor

import (
	"cmp"
	"context"
	"maps"
	"slices"
	"sync"
	"time"

	"github.com/iapmesh/iapmesh/internal/wait"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node/state"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

const (
	retryPortsEvery = 15 * time.Second
	maxClosedPorts  = 16 // as many as a report takes of one kind of warning
)

// closedPorts has the ports for users that a run has found closed. Nodes are not where users are, so they
// do not look for such ports by themselves. The zero value works.
type closedPorts struct {
	mu       sync.Mutex
	warnings map[string]*iapmeshv1.Warning // by the id of the proxy; guarded by mu, and replaced as a whole
}

func (p *closedPorts) load() map[string]*iapmeshv1.Warning {
	p.mu.Lock()
	defer p.mu.Unlock()
	return p.warnings
}

// learn takes what the checks say of the ports of some nodes.
func (p *closedPorts) learn(nodes []*keyring.Node, checks []*iapmeshv1.Check, now time.Time) {
	causes := map[string]string{}
	for _, c := range checks {
		if c.Result == iapmeshv1.CheckResult_CHECK_RESULT_FINDING {
			causes[c.Object] = c.Cause
		}
	}
	p.mu.Lock()
	defer p.mu.Unlock()
	next := map[string]*iapmeshv1.Warning{}
	for _, n := range nodes {
		if cause, closed := causes[userPortOf(n)]; closed && len(next) < maxClosedPorts {
			next[n.ID] = &iapmeshv1.Warning{Kind: iapmeshv1.WarningKind_WARNING_KIND_USER_PORT, Subject: n.ID,
				Since: cmp.Or(p.warnings[n.ID].GetSince(), state.Stamp(now)),
				Text:  "doctor has found the " + userPortOf(n) + " closed to other nodes: " + cause}
		}
	}
	p.warnings = next
}

// Warnings are about the ports for users that are still closed.
func (m *Mesh) Warnings() []*iapmeshv1.Warning {
	return slices.SortedFunc(maps.Values(m.closed.load()), func(a, b *iapmeshv1.Warning) int {
		return cmp.Compare(a.Subject, b.Subject)
	})
}

// RetryPorts has the closed ports tried again until ctx ends. While there is none, it asks nobody.
func (m *Mesh) RetryPorts(ctx context.Context, every time.Duration) {
	for range wait.Ticks(ctx, cmp.Or(every, retryPortsEvery)) {
		if closed := m.closed.load(); len(closed) > 0 {
			m.newRound().retryPorts(ctx, closed)
		}
	}
}

func (r *round) retryPorts(ctx context.Context, closed map[string]*iapmeshv1.Warning) {
	ring := slices.DeleteFunc(r.view.Keyring.NodesByRegion(), func(n *keyring.Node) bool { return !inRing(n) })
	asked := map[*keyring.Node]bool{}
	for i, n := range ring {
		for back := 0; closed[n.ID] != nil && back <= min(witnesses, len(ring)-1); back++ {
			asked[ring[(i-back+len(ring))%len(ring)]] = true
		}
	}
	for n := range asked {
		r.out.Go(func() {
			if conn, err := r.Dial(n); err == nil {
				defer conn.Close()
				_, _ = r.checkNode(ctx, iapmeshv1.NewNodeCheckServiceClient(conn), n) // silence proves nothing
			}
		})
	}
	checks := weighPorts(r.view, r.out.all(), r.answered)
	tried := slices.DeleteFunc(ring, func(n *keyring.Node) bool { return closed[n.ID] == nil })
	if maps.Equal(r.closed.load(), closed) { // else a run has ended meanwhile, and knows more
		r.closed.learn(tried, checks, r.Now())
	}
}
