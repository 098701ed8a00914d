package upstream

import (
	"context"
	"errors"
	"fmt"
	"net"
	"sync"
	"sync/atomic"
	"time"

	"github.com/iapmesh/iapmesh/node/internal/peerpool"
)

const (
	// A connection to a node is late after this time, or, if that is more, after half as long again as the last
	// one took.
	minPatience = 250 * time.Millisecond
	maxPatience = time.Second
	spareFor    = 2 * time.Second // how long a connection waits for the request that it was made for

	// maxDials bounds the attempts to connect to one node at a time. Its port takes 64 handshakes from one
	// address, and net/http dials for each request of a burst, also if one connection could carry them all.
	maxDials = 32
)

// link is what is known about new connections to a node, for all routes.
type link struct {
	selector string
	silent   atomic.Bool
	// When the first attempt began since one has ended, in Unix nanoseconds; zero: none has.
	asked atomic.Int64
	took  atomic.Int64             // the time of the last connection
	spare atomic.Pointer[net.Conn] // made by an attempt whose request does not wait for it

	pool atomic.Pointer[peerpool.Pool] // for new requests

	dials chan struct{} // has one value for each attempt that runs

	mu      sync.Mutex
	waiting []func() // for the attempt that offer has begun; empty: none runs
}

func newLink() *link { return &link{dials: make(chan struct{}, maxDials)} }

// Silent reports whether the upstream is a node that the leader has not heard lately.
func (u *Upstream) Silent() bool {
	if u.IsNode() {
		u = u.connections
	}
	return u.link != nil && u.link.silent.Load()
}

// setSilent forgets the answers of a node that falls silent: only a later one shows that it still runs.
func (u *Upstream) setSilent(silent bool) {
	if was := u.link.silent.Swap(silent); silent && !was {
		u.health.SetLastResponse(0)
	}
}

// Gone reports whether the upstream is a node that has answered neither the leader nor this node lately.
func (u *Upstream) Gone() bool {
	if u.IsNode() {
		u = u.connections
	}
	return u.Silent() && (u.health.LastResponse() == 0 || !u.health.Healthy())
}

func (l *link) patience() time.Duration {
	return min(max(minPatience, time.Duration(l.took.Load())*3/2), maxPatience)
}

// late reports whether an attempt to connect takes longer than it should.
func (l *link) late(now int64) bool {
	asked := l.asked.Load()
	return asked != 0 && now-asked >= int64(l.patience())
}

// rank orders upstreams: a request goes to one of the lowest rank that there is.
type rank int

const (
	rankHealthy rank = iota
	rankSilent       // a node that answers this one, but not the leader
	rankFailing      // an application that is left out, or a node that cannot reach it
	rankLate         // a node whose connection is late
	rankFailed       // a node whose connection has failed, or a silent one that was not tried
	rankDead         // a silent node whose connection is late or has failed
	ranks
)

// rank does not let a node try again when a pause is over, as it does an application. A machine that has
// vanished refuses nothing, so that request would wait. A probe finds out instead.
func (u *Upstream) rank(now int64) rank {
	if node := u.connections; node != nil {
		failed, late, silent := !node.health.Healthy(), node.link.late(now), node.link.silent.Load()
		switch {
		case silent && (failed || late):
			return rankDead
		case failed, silent && node.health.LastResponse() == 0:
			return rankFailed
		case late:
			return rankLate
		case silent && u.health.Available(now):
			return rankSilent
		}
	}
	if u.health.Available(now) {
		return rankHealthy
	}
	return rankFailing
}

// connectNode makes one attempt to connect to the node, and notes how it ends.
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
		if !IsProbe(ctx) || u.link.took.Load() == 0 { // a probe may end at a relay
			u.link.took.Store(int64(time.Since(began)))
		}
		u.health.Responded()
		return c, nil
	}
	if !errors.Is(ctx.Err(), context.Canceled) { // by the user
		u.health.Unreachable(err)
	}
	return nil, nodeError{err}
}

// connectAhead opens a connection that no request needs yet. The outcome does not affect the node's health,
// because a node that refuses further connections may still serve the open ones.
func (u *Upstream) connectAhead(ctx context.Context) (net.Conn, error) {
	ctx, cancel := context.WithTimeout(ctx, 2*u.dialer.wait) // a proxy behind NAT supplies a few at a time
	defer cancel()

	select {
	case u.link.dials <- struct{}{}:
		defer func() { <-u.link.dials }()
		return u.nodes.Dial(ctx, u.config.Node)
	case <-ctx.Done():
		return nil, ctx.Err()
	}
}

// connectDetached is connectNode for an attempt that goes on when its request has gone elsewhere.
func (u *Upstream) connectDetached(ctx context.Context) (net.Conn, error) {
	ctx, cancel := context.WithTimeout(context.WithoutCancel(ctx), u.dialer.wait)
	defer cancel()
	return u.connectNode(ctx)
}

// offer has a spare connection made, and calls ready when there is one. However many requests ask, one
// attempt runs at a time. Ready must not block.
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

// keep holds a connection for the next request that needs one, or closes it.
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

// take returns the spare connection; nil if there is none.
func (l *link) take() net.Conn {
	if c := l.spare.Swap(nil); c != nil {
		return *c
	}
	return nil
}
