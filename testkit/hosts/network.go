//go:build linux

package hosts

import (
	"context"
	"math/rand/v2"
	"net/netip"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"golang.org/x/sync/errgroup"

	"github.com/iapmesh/iapmesh/internal/fault"
)

// Rule drops packets in one direction between hosts. From and To are each a host name, a region, or "*".
type Rule struct {
	From, To string
	Loss     float64 // fraction of packets to drop; 1 drops all
}

// Cut returns rules that partition two hosts or regions in both directions.
func Cut(a, b string) []Rule { return Lose(a, b, 1) }

// Lose returns rules that drop a fraction of the packets between two hosts or regions, in both directions.
func Lose(a, b string, share float64) []Rule { return []Rule{{a, b, share}, {b, a, share}} }

// Network connects hosts. Call Run to forward packets.
type Network struct {
	// Delay returns the one-way latency between two regions. If nil, there is no delay. Set it before calling
	// Run.
	Delay func(from, to string) time.Duration
	// Observe, if set before Run, is called concurrently with the size of each IP packet that a host sends.
	// Segments that the kernel has merged count as one packet.
	Observe func(from, to Place, bytes int)

	hosts []*Host
	rules atomic.Pointer[[]Rule]
}

// Place specifies a host's name, region and address.
type Place struct {
	Name, Region string
	Address      netip.Addr // in 10.0.0.0/8
}

// New creates the hosts. It returns an Unavailable error if this machine or user cannot create network
// namespaces.
func New(places ...Place) (*Network, error) {
	n := &Network{}
	n.Break()
	for _, p := range places {
		h, err := newHost(p)
		if err != nil {
			n.Close()
			return nil, fault.New(fault.Unavailable, "make host %s: %w", p.Name, err)
		}
		n.hosts = append(n.hosts, h)
	}
	return n, nil
}

// Close removes the hosts. Processes that are still running on them lose all connectivity.
func (n *Network) Close() {
	for _, h := range n.hosts {
		h.close()
	}
}

// Host returns the host with the given name, or nil if there is none.
func (n *Network) Host(name string) *Host {
	if i := slices.IndexFunc(n.hosts, func(h *Host) bool { return h.name == name }); i >= 0 {
		return n.hosts[i]
	}
	return nil
}

// Break replaces the current rules. Calling it without rules heals the network.
func (n *Network) Break(rules ...[]Rule) {
	all := slices.Concat(rules...)
	n.rules.Store(&all)
}

// Run forwards packets until ctx is canceled.
func (n *Network) Run(ctx context.Context) error {
	g, ctx := errgroup.WithContext(ctx)
	for _, h := range n.hosts {
		g.Go(func() error { return n.forward(ctx, g, h) })
	}
	g.Go(func() error {
		<-ctx.Done()
		n.Close()
		return nil
	})
	_ = g.Wait() // ignore the expected errors from reading closed devices
	return nil
}

// forward delivers the packets that a host sends. Each destination has its own queue, so that packets stay in
// order.
func (n *Network) forward(ctx context.Context, g *errgroup.Group, from *Host) error {
	queues := map[*Host]*delayQueue{}
	buf := make(frame, maxFrame)
	for {
		size, err := from.device.Read(buf)
		if err != nil {
			return err
		}
		to := n.at(buf[:size].destination())
		if to == nil {
			continue
		}

		if n.Observe != nil {
			n.Observe(from.place(), to.place(), size-virtioHeader)
		}

		var delay time.Duration
		if n.Delay != nil {
			delay = n.Delay(from.region, to.region)
		}
		if delay > 0 && queues[to] == nil {
			q := &delayQueue{frames: make(chan delayed, queueLength)}
			queues[to] = q
			g.Go(func() error { return q.deliver(ctx, to) })
		}

		for _, f := range buf[:size].survivors(func() bool { return n.loses(from, to) }) {
			if delay == 0 {
				_, _ = to.device.Write(f) // a full receive queue drops the packet, as on a real host
			} else {
				queues[to].add(ctx, f, delay)
			}
		}
	}
}

const queueLength = 1 << 15

// delayQueue holds the frames that are in flight from one host to another.
type delayQueue struct {
	frames  chan delayed
	buffers sync.Pool // of *frame
}

type delayed struct {
	due  time.Time
	data *frame
}

// add queues a copy of f. It blocks while the queue is full, so that any overflow is counted in the sending
// device's drop counter.
func (q *delayQueue) add(ctx context.Context, f frame, delay time.Duration) {
	data, ok := q.buffers.Get().(*frame)
	if !ok {
		data = new(frame)
	}
	*data = append((*data)[:0], f...)

	select {
	case q.frames <- delayed{time.Now().Add(delay), data}:
	case <-ctx.Done():
	}
}

func (q *delayQueue) deliver(ctx context.Context, to *Host) error {
	for {
		select {
		case <-ctx.Done():
			return nil
		case f := <-q.frames:
			if wait := time.Until(f.due); wait > 0 {
				select {
				case <-ctx.Done():
					return nil
				case <-time.After(wait):
				}
			}

			_, _ = to.device.Write(*f.data)
			q.buffers.Put(f.data)
		}
	}
}

func (h *Host) place() Place { return Place{h.name, h.region, h.Address()} }

func (n *Network) at(address netip.Addr) *Host {
	for _, h := range n.hosts {
		if *h.address.Load() == address {
			return h
		}
	}
	return nil
}

func (n *Network) loses(from, to *Host) bool {
	for _, r := range *n.rules.Load() {
		if from != to && from.is(r.From) && to.is(r.To) &&
			rand.Float64() < r.Loss { //nolint:gosec // chance, no secret
			return true
		}
	}
	return false
}
