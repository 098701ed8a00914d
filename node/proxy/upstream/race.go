package upstream

import (
	"cmp"
	"context"
	"net"
	"slices"
	"time"
)

// If a dial to a node is slow, other nodes are dialed too, and the request goes to the first node that
// connects. Only the dials race: the slow dial is reported as failed, so its node receives no part of the
// request. See docs/decisions/0041.
//
// Hedging is needed because trying vanished proxies one by one takes too long. A failed proxy returns to
// service through a probe, which spares users the timeout. Silent proxies are tried last but never excluded,
// because a region that has lost the leader is also silent.

const (
	firstHedges = 2   // number of extra nodes dialed when the first dial is slow
	moreHedges  = 128 // number of extra nodes dialed in each later round
)

// race holds the request state that a hedged dial needs.
type race struct {
	group *Group
	first *Upstream
	tried []*Upstream
}

type raceKey struct{}

// overtakenError aborts a dial because a connection to another node became ready first.
type overtakenError struct{ by *Upstream }

func (e overtakenError) Error() string { return "the connection took longer than that to " + e.by.Name }

// withRace returns a context that enables hedged dials, if the first upstream is a node.
func (g *Group) withRace(ctx context.Context, first *Upstream, tried []*Upstream) context.Context {
	if !first.IsNode() || g.retryFor < 0 {
		return ctx
	}
	return context.WithValue(ctx, raceKey{}, &race{g, first, tried})
}

// connect dials the first node. It returns an overtakenError if another node connects sooner.
func (r *race) connect(ctx context.Context) (net.Conn, error) {
	node := r.first.connections
	if c := node.link.take(); c != nil {
		return c, nil
	}

	type result struct {
		net.Conn
		err error
	}
	own, done := make(chan result), make(chan struct{})
	defer close(done)
	go func() {
		c, err := node.connectDetached(ctx)
		select {
		case own <- result{c, err}:
		case <-done:
			if err == nil {
				node.link.keep(c)
			}
		}
	}()

	began := time.Now()
	hedge := time.NewTicker(node.link.hedgeDelay())
	defer hedge.Stop()
	var targets []*Upstream
	winner := make(chan *Upstream, 1)
	for round := 0; ; round++ {
		select {
		case got := <-own: // guaranteed to fire when the dial times out
			return got.Conn, got.err
		case u := <-winner:
			return nil, nodeError{overtakenError{u}}
		case <-hedge.C:
		}

		if r.shouldReturn(time.Since(began)) {
			return nil, nodeError{errSlowNeighbor}
		}

		count := moreHedges
		if round == 0 {
			targets, count = r.hedgeTargets(), firstHedges
		}
		targets = startHedges(ctx, targets, count, winner)
	}
}

// startHedges dials the first count nodes, and returns the remaining nodes.
func startHedges(ctx context.Context, nodes []*Upstream, count int, winner chan<- *Upstream) []*Upstream {
	count = min(count, len(nodes))
	for _, u := range nodes[:count] {
		u.connections.offer(ctx, func() {
			select {
			case winner <- u:
			default:
			}
		})
	}
	return nodes[count:]
}

// hedgeTargets returns the other nodes that can take the request, most promising first.
func (r *race) hedgeTargets() []*Upstream {
	type rival struct {
		*Upstream
		rank      rank
		elsewhere int // 1 if in a different region than the first node
		heard     int64
	}
	now, region := time.Now().UnixNano(), regionOf(r.group.ID(r.first))
	sameRegionOnly := r.group.relayed != nil && r.group.relayed.Sticky && !r.first.Silent()

	var all []rival
	for m := range r.group.members {
		if !m.IsNode() || m.Upstream == r.first || !m.health.Available(now) ||
			slices.Contains(r.tried, m.Upstream) {
			continue
		}
		next := rival{Upstream: m.Upstream, rank: m.rank(now), heard: m.connections.health.LastResponse()}
		if regionOf(m.id) != region {
			next.elsewhere = 1
		}
		if next.elsewhere == 0 || !sameRegionOnly {
			all = append(all, next)
		}
	}

	slices.SortFunc(all, func(a, b rival) int {
		return cmp.Or(cmp.Compare(a.rank, b.rank), cmp.Compare(a.elsewhere, b.elsewhere),
			cmp.Compare(b.heard, a.heard))
	})

	out := make([]*Upstream, len(all))
	for i, next := range all {
		out[i] = next.Upstream
	}
	return out
}
