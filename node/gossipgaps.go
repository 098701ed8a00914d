package node

import (
	"cmp"
	"context"
	"slices"
	"time"

	"github.com/iapmesh/iapmesh/internal/health"
	"github.com/iapmesh/iapmesh/internal/wait"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node/state"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

const (
	lookForGapsEvery = 5 * time.Second
	maxGaps          = 8 // in a report
)

// findGossipGaps keeps the list of the nodes that this one misses in gossip, also if it has no gossip itself.
// They may be down: only the leader knows that, and makes the warning (node/control/rollout/gossip.go).
func (a *assembly) findGossipGaps(ctx context.Context) error {
	var since map[string]time.Time
	for range wait.Ticks(ctx, lookForGapsEvery) {
		missed, still := a.missedInGossip(), map[string]time.Time{}
		var gaps []*iapmeshv1.Warning
		for _, n := range missed[:min(len(missed), maxGaps)] {
			still[n.ID] = cmp.Or(since[n.ID], a.env.Now())
			gaps = append(gaps, &iapmeshv1.Warning{Kind: iapmeshv1.WarningKind_WARNING_KIND_GOSSIP, Subject: n.ID,
				Since: state.Stamp(still[n.ID])})
		}
		since = still
		a.gossipGaps.Store(&gaps)
	}
	return nil
}

// missedInGossip lists first the nodes that got their certificates last, so that machines that are long gone
// leave room in the report.
func (a *assembly) missedInGossip() (missed []*keyring.Node) {
	v := a.source.Load()
	if v == nil {
		return nil
	}
	alive := map[string]bool{}
	if mesh := a.gossip.Load(); mesh != nil {
		for _, m := range mesh.Members() {
			alive[m.NodeID] = alive[m.NodeID] || m.Alive
		}
	}
	self := v.Keyring.Nodes[a.id.NodeID]
	elsewhere := slices.DeleteFunc(v.Keyring.ControlNodes(), func(n *keyring.Node) bool {
		return n.Region == a.config.Region
	})
	for _, n := range append(v.Keyring.NodesIn(a.config.Region), elsewhere...) {
		if health.Gossips(self, n) && !alive[n.ID] {
			missed = append(missed, n)
		}
	}
	slices.SortFunc(missed, func(x, y *keyring.Node) int {
		return cmp.Or(y.CertExpiresAt.Compare(x.CertExpiresAt), keyring.CompareNodes(x, y))
	})
	return missed
}

func (a *assembly) gossipWarnings() []*iapmeshv1.Warning {
	if gaps := a.gossipGaps.Load(); gaps != nil {
		return *gaps
	}
	return nil
}
