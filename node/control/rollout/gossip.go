package rollout

import (
	"cmp"
	"fmt"
	"maps"
	"math"
	"slices"
	"time"

	"github.com/iapmesh/iapmesh/cluster/health"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node/state"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// gossipSettles is how long two running nodes may fail to see each other in gossip before a warning is
// raised. By then, a stopped node is considered down, and a newly started node has contacted its peers.
const gossipSettles = keyring.LiveWithin + 5*time.Second

// betweenRegions is the subject of warnings about cross-region gossip between control nodes.
const betweenRegions = "the mesh"

// gossipGap describes the gossip failures in one pool. The nodes in without have gossip disabled, and
// missing[i] does not see missed[i].
type gossipGap struct{ without, missing, missed []*keyring.Node }

// gossipWarnings returns warnings for nodes that report to the leader but cannot see each other in gossip.
func (t *Tracker) gossipWarnings(v *state.View) (out []*iapmeshv1.Warning) {
	gaps := map[string]gossipGap{}
	for _, n := range v.Keyring.TrustedNodes() {
		report, _ := t.Reports.Get(n.ID)
		for _, w := range report.GetWarnings() {
			peer := v.Keyring.Nodes[w.Subject]
			if w.Kind != iapmeshv1.WarningKind_WARNING_KIND_GOSSIP || !health.Gossips(n, peer) ||
				!t.Reports.Live(n.ID) || !t.Reports.Live(peer.ID) {
				continue
			}

			pool := n.Region
			if peer.Region != n.Region {
				pool = betweenRegions
			}

			gap := gaps[pool]
			switch {
			case n.Addresses.Gossip == "":
				gap.without = append(gap.without, n)
			case peer.Addresses.Gossip == "":
				gap.without = append(gap.without, peer)
			case t.Now().Sub(w.Since.AsTime()) >= gossipSettles && t.hasSettled(peer):
				gap.missing, gap.missed = append(gap.missing, n), append(gap.missed, peer)
			}
			gaps[pool] = gap
		}
	}

	for _, pool := range slices.Sorted(maps.Keys(gaps)) {
		out = append(out, gaps[pool].warnings(pool)...)
	}
	return out
}

// hasSettled reports whether a node has run and reported for long enough to be found by gossip.
func (t *Tracker) hasSettled(n *keyring.Node) bool {
	report, _ := t.Reports.Get(n.ID)
	return min(t.Now().Sub(report.Since), t.Now().Sub(report.GetStartedAt().AsTime())) >= gossipSettles
}

func (g gossipGap) warnings(pool string) (out []*iapmeshv1.Warning) {
	where := "in region " + pool
	if pool == betweenRegions {
		where = "between regions"
	}
	listNames := func(nodes []*keyring.Node) string {
		byName := func(a, b *keyring.Node) int { return cmp.Compare(a.Name, b.Name) }
		return someNodes(slices.Compact(slices.SortedFunc(slices.Values(nodes), byName)))
	}
	add := func(nodes []*keyring.Node, cause string) {
		out = append(out, &iapmeshv1.Warning{Kind: iapmeshv1.WarningKind_WARNING_KIND_GOSSIP, Subject: pool,
			Command: "iapmesh doctor", Objects: nodeRefs(nodes),
			Text: fmt.Sprintf("%s, %s. Without a leader, a revocation would not reach all nodes", where, cause)})
	}
	if len(g.without) > 0 {
		add(g.without, "gossip is disabled on "+listNames(g.without)+": listen.gossip is not set")
	}

	all := slices.Concat(g.missing, g.missed)
	switch faulty := g.atFault(); {
	case len(all) == 0:
	case len(faulty) == 1:
		add(append(faulty, all...), fmt.Sprintf("gossip does not reach %s: check that its gossip address %s is "+
			"correct, and open for TCP and UDP", faulty[0].Name, faulty[0].Addresses.Gossip))
	case len(faulty) > 1:
		add(append(faulty, all...), "gossip does not reach "+listNames(faulty)+
			": check that their gossip addresses are correct, and open for TCP and UDP")
	case slices.ContainsFunc(g.missing, func(n *keyring.Node) bool { return slices.Contains(g.missed, n) }):
		add(all, "gossip fails between "+listNames(all))
	default:
		add(all, "gossip from "+listNames(g.missing)+" does not reach "+listNames(g.missed))
	}
	return out
}

// atFault returns the nodes that fail with the most peers, and only as many as are needed to explain every
// failure. An isolated node fails with all of its peers, while each peer fails only with that node. The
// result is empty if no node stands out, as in a pool of two.
func (g gossipGap) atFault() (faulty []*keyring.Node) {
	peers := map[*keyring.Node]int{}
	counted := map[[2]*keyring.Node]bool{}
	for i, a := range g.missing {
		if b := g.missed[i]; !counted[[2]*keyring.Node{b, a}] {
			counted[[2]*keyring.Node{a, b}] = true
			peers[a]++
			peers[b]++
		}
	}

	// Blame each failed pair on the node with more failures.
	threshold := math.MaxInt
	for pair := range counted {
		threshold = min(threshold, max(peers[pair[0]], peers[pair[1]]))
	}
	for n, count := range peers {
		if count >= threshold {
			faulty = append(faulty, n)
		}
	}
	if len(faulty) == len(peers) {
		return nil
	}

	slices.SortFunc(faulty, keyring.CompareNodes)
	return faulty
}
