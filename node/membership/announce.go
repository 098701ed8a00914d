package membership

import (
	"context"
	"math/rand/v2"
	"slices"
	"sync"
	"time"

	"github.com/iapmesh/iapmesh/cluster/fleet/removal"
	"github.com/iapmesh/iapmesh/cluster/fleet/report"
	"github.com/iapmesh/iapmesh/cluster/leaderclient"
	"github.com/iapmesh/iapmesh/internal/wait"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node/state"
)

const (
	// maxWitnesses is how many peers that know of this node's removal get every announcement.
	maxWitnesses = 2
	// randomAudience is how many other peers get an announcement. Some may be down or cut off as well, and one
	// of the first two announcements should arrive before the status shows this node as down.
	randomAudience = 6
)

// announce tells a few peers that this proxy is still serving, for as long as no leader responds to it. If
// the proxy is removed in the meantime, those peers report it to the leader (see package removal).
//
// A peer may be compromised, so its response only affects which peers get the next announcement.
func (m *Membership) announce(ctx context.Context) error {
	var last time.Time
	var witnesses []string
	started := time.Now()

	for range wait.Ticks(ctx, report.LookEvery) {
		silence := min(time.Since(started), time.Since(m.lastTrusted()))
		if silence < trustedFor || time.Since(last) < removal.AnnounceEvery {
			continue
		}

		if own := m.own(); own != nil && own.Trusted() && removal.ServesDirectly(own) {
			last = time.Now()
			witnesses = m.announceTo(ctx, chooseAudience(m.Source.Load().Keyring, own, witnesses))
		}
	}
	return nil
}

// announceTo sends a status request to each peer. It returns the IDs of the first peers that say that this
// node was removed.
func (m *Membership) announceTo(ctx context.Context, peers []*keyring.Node) (witnesses []string) {
	informed := make([]bool, len(peers))
	var calls sync.WaitGroup
	for i, p := range peers {
		calls.Go(func() {
			resp, err := m.askControlNode(ctx, leaderclient.ControlNode{NodeID: p.ID, Address: p.Addresses.Mesh})
			informed[i] = err == nil && state.NodeStateOf(resp.GetState()).Final()
		})
	}
	calls.Wait()

	for i, p := range peers {
		if informed[i] && len(witnesses) < maxWitnesses {
			witnesses = append(witnesses, p.ID)
		}
	}
	return witnesses
}

// chooseAudience returns the peers for one announcement: the known witnesses, a random peer in the node's
// region, and a few random peers in any region. If the whole mesh loses its leader, each node then receives
// about as many announcements as it sends, even if the regions differ in size.
func chooseAudience(s *keyring.Snapshot, own *keyring.Node, witnesses []string) (out []*keyring.Node) {
	add := func(n *keyring.Node) bool {
		suitable := n != nil && isPeer(n, own) && !slices.Contains(out, n)
		if suitable {
			out = append(out, n)
		}
		return suitable
	}
	addRandom := func(nodes []*keyring.Node, count int) {
		for _, i := range rand.Perm(len(nodes)) { //nolint:gosec // it only spreads the announcements
			if count > 0 && add(nodes[i]) {
				count--
			}
		}
	}

	for _, id := range witnesses {
		add(s.Nodes[id])
	}
	addRandom(s.NodesIn(own.Region), 1)
	addRandom(s.TrustedNodes(), randomAudience)
	return out
}
