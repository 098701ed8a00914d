package upstream

import (
	"context"
	"errors"
	"fmt"
	"net"
	"sync"
	"sync/atomic"
	"time"

	"github.com/iapmesh/iapmesh/node/proxy/internal/peerpool"
)

const (
	// A dial to a node is considered late after 1.5 times the duration of the previous dial, clamped to the
	// range from minHedgeDelay to maxHedgeDelay.
	minHedgeDelay = 250 * time.Millisecond
	maxHedgeDelay = time.Second
	spareFor      = 2 * time.Second // how long an unclaimed spare connection stays open

	// maxDials limits concurrent connection attempts to one node. The node's port accepts 64 handshakes from
	// one address, and net/http dials for every request in a burst, even if one connection could carry them
	// all.
	maxDials = 32
)

// link tracks connection attempts to a node. It is shared by all routes.
type link struct {
	region   string
	selector string
	silent   atomic.Bool
	// asked is the start time, in Unix nanoseconds, of the first dial since a dial last finished. It is zero if
	// no dial has started since then.
	asked atomic.Int64
	took  atomic.Int64             // duration of the last successful dial
	spare atomic.Pointer[net.Conn] // a connection whose request is no longer waiting for it

	pool atomic.Pointer[peerpool.Pool] // the pool used for new requests

	dials chan struct{} // semaphore for in-flight dials

	mu      sync.Mutex
	waiting []func() // callbacks for the dial started by offer; empty if none is running
}

func newLink() *link { return &link{dials: make(chan struct{}, maxDials)} }

// Silent reports whether the upstream is a node that the leader has not heard from recently.
func (u *Upstream) Silent() bool {
	if u.IsNode() {
		u = u.connections
	}
	return u.link != nil && u.link.silent.Load()
}

// setSilent records whether a node is silent. When the node becomes silent, its last response time is
// cleared, because only a later response proves that it is still running.
func (u *Upstream) setSilent(silent bool) {
	if was := u.link.silent.Swap(silent); silent && !was {
		u.health.SetLastResponse(0)
	}
}

// Gone reports whether the upstream is a node that has not responded recently to either the leader or this
// node.
func (u *Upstream) Gone() bool {
	if u.IsNode() {
		u = u.connections
	}
	return u.Silent() && (u.health.LastResponse() == 0 || !u.health.Healthy())
}

func (l *link) hedgeDelay() time.Duration {
	return min(max(minHedgeDelay, time.Duration(l.took.Load())*3/2), maxHedgeDelay)
}

// late reports whether a dial has been in flight for at least hedgeDelay.
func (l *link) late(now int64) bool {
	asked := l.asked.Load()
	return asked != 0 && now-asked >= int64(l.hedgeDelay())
}

// rank orders upstreams by preference. A request goes to an upstream with the lowest available rank.
type rank int

const (
	rankHealthy  rank = iota
	rankSilent        // a node that responds to this node, but not to the leader
	rankStopping      // a node that serves until it exits
	rankFailing       // an ejected application, or a node that refuses requests or cannot reach the application
	rankLate          // a node with a slow dial in flight
	rankFailed        // a node whose dial failed, or a silent node that has not been tried
	rankDead          // a silent node whose dial is slow or has failed
	ranks
)

// rank returns the upstream's current rank. Unlike an application, a failed node is not retried with a user's
// request when its backoff ends, because a vanished machine drops packets and the request would hang. A probe
// restores the node instead.
func (u *Upstream) rank(now int64) rank {
	if node := u.connections; node != nil {
		failed, late, silent := !node.health.Healthy(), node.link.late(now), node.link.silent.Load()
		refusal := u.refusalWithin(avoidFor, now)
		switch {
		case silent && (failed || late):
			return rankDead
		case failed, silent && node.health.LastResponse() == 0:
			return rankFailed
		case late:
			return rankLate
		case refusal != nil && refusal.Code == peerpool.CodeStopping && u.health.Available(now):
			return rankStopping
		case refusal != nil:
			return rankFailing
		case silent && u.health.Available(now):
			return rankSilent
		}
	}
	if u.health.Available(now) {
		return rankHealthy
	}
	return rankFailing
}

// connectNode makes one attempt to connect to the node, and records the outcome.
func (u *Upstream) connectNode(ctx context.Context) (net.Conn, error) {
	select {
	case u.link.dials <- struct{}{}:
		defer func() { <-u.link.dials }()
	case <-ctx.Done():
		return nil, nodeError{fmt.Errorf("wait for %d other attempts to connect: %w", maxDials, ctx.Err())}
	}

	began := time.Now()
	u.link.asked.CompareAndSwap(0, began.UnixNano())
	defer u.link.asked.Store(0)
	c, err := u.nodes.Dial(ctx, u.config.Node)

	if err == nil {
		// A probe may connect only as far as a relay, so use its duration only if there is no other measurement.
		if !IsProbe(ctx) || u.link.took.Load() == 0 {
			u.link.took.Store(int64(time.Since(began)))
		}
		u.health.Responded()
		return c, nil
	}

	if !errors.Is(ctx.Err(), context.Canceled) { // a canceled request is not the node's fault
		u.health.Unreachable(err)
	}
	return nil, nodeError{err}
}

// connectAhead opens a connection that no request needs yet. The outcome does not affect the node's health,
// because a node that refuses further connections may still serve the open ones.
func (u *Upstream) connectAhead(ctx context.Context) (net.Conn, error) {
	// A proxy behind NAT supplies only a few connections at a time.
	ctx, cancel := context.WithTimeout(ctx, 2*u.dialer.wait)
	defer cancel()

	select {
	case u.link.dials <- struct{}{}:
		defer func() { <-u.link.dials }()
		return u.nodes.Dial(ctx, u.config.Node)
	case <-ctx.Done():
		return nil, ctx.Err()
	}
}

// connectDetached is like connectNode, but the attempt continues even if its request moves to another node.
func (u *Upstream) connectDetached(ctx context.Context) (net.Conn, error) {
	ctx, cancel := context.WithTimeout(context.WithoutCancel(ctx), u.dialer.wait)
	defer cancel()
	return u.connectNode(ctx)
}

// offer dials a spare connection in the background and calls ready once it is available. Concurrent callers
// share one attempt. ready must not block.
func (u *Upstream) offer(ctx context.Context, ready func()) {
	l := u.link
	l.mu.Lock()
	defer l.mu.Unlock()

	if l.spare.Load() != nil {
		ready()
		return
	}

	l.waiting = append(l.waiting, ready)
	if len(l.waiting) > 1 {
		return
	}

	go func() {
		c, err := u.connectDetached(ctx)
		if err == nil {
			l.keep(c)
		}

		l.mu.Lock()
		defer l.mu.Unlock()
		for _, ready := range l.waiting {
			if err == nil {
				ready()
			}
		}
		l.waiting = nil
	}()
}

// keep saves c as the spare connection for the next request. It closes c if there is already a spare, or if c
// is still unused after spareFor.
func (l *link) keep(c net.Conn) {
	if !l.spare.CompareAndSwap(nil, &c) {
		c.Close()
		return
	}
	time.AfterFunc(spareFor, func() {
		if l.spare.CompareAndSwap(&c, nil) {
			c.Close()
		}
	})
}

// take removes and returns the spare connection, or nil if there is none.
func (l *link) take() net.Conn {
	if c := l.spare.Swap(nil); c != nil {
		return *c
	}
	return nil
}

// regionName returns the node's region, or "" if l is nil because the upstream is not a node.
func (l *link) regionName() string {
	if l == nil {
		return ""
	}
	return l.region
}
