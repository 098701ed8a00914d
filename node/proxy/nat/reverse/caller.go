package reverse

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"maps"
	"net"
	"slices"
	"sync"
	"time"

	"golang.org/x/time/rate"

	"github.com/iapmesh/iapmesh/cluster/peer"
	"github.com/iapmesh/iapmesh/cluster/rendezvous"
	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node/state"
)

const (
	preferFor = time.Minute // how long to prefer the last working relay over closer ones
	// After all relays fail to reach a site, requests skip the relays until cooldown has elapsed. Probes wait
	// an extra cooldownPerCaller for each of the site's callers, which limits the total probe rate.
	cooldown          = time.Second
	cooldownPerCaller = 20 * time.Millisecond
	// A probe is budgeted as one handshake, but a failing probe would try every candidate relay. The probes of
	// all sites therefore share a rate limit for these extra attempts. Otherwise, relays would be busiest just
	// when all sites need to reconnect.
	searchesPerSecond = 10
	searchesAtOnce    = 4 * maxCandidates
)

// Caller connects to sites. It uses a spare connection if this node has one, and a relay otherwise. All
// fields are required. All errors have kind Unavailable.
type Caller struct {
	Self    string // this node's ID
	Views   Views
	Planner *Planner
	Pool    *Pool
	Dial    func(ctx context.Context, proto, relay string) (net.Conn, error)
	// Shake performs the handshake with the site over a relayed connection. It closes the connection on error.
	Shake func(ctx context.Context, relayed net.Conn, proto, site string) (net.Conn, error)

	mu       sync.Mutex
	known    map[string]searchResult // by site; guarded by mu
	searches *rate.Limiter           // see maySearch; guarded by mu
}

// searchResult is the outcome of the last search for a relay to a site.
type searchResult struct {
	at    time.Time
	relay string
	err   error // non-nil if no relay reached the site
}

// call describes a request for a connection to a site.
type call struct {
	site      string
	take      byte
	probe     bool
	relayOnly bool // the probe only queries the relay, without reaching the site
	// arrival is canceled when the site connects directly to this node, which makes the relay unnecessary.
	arrival context.Context
}

// DialProxy connects to a site for peer.ProtoProxy. If the connection is relayed, it has an OnRetire method.
func (c *Caller) DialProxy(ctx context.Context, site string) (net.Conn, error) {
	return c.dial(ctx, call{site: site, take: takeProxy})
}

// DialMesh connects to a site for peer.ProtoMesh.
func (c *Caller) DialMesh(ctx context.Context, site string) (net.Conn, error) {
	conn, err := c.dial(ctx, call{site: site, take: takeMesh})
	if r, ok := conn.(*relayed); ok {
		return r.Conn, nil // unwrap, because gRPC needs the peer's identity
	}
	return conn, err
}

// Probe is like DialProxy, for a connection that will be closed immediately. Thousands of nodes may probe one
// site, so a probe goes only as far as the relay unless the last attempt failed. It contacts no relay while
// the site is not reporting to the leader.
func (c *Caller) Probe(ctx context.Context, site string) (net.Conn, error) {
	return c.dial(ctx, call{site: site, take: takeProxy, probe: true})
}

func (c *Caller) dial(ctx context.Context, to call) (net.Conn, error) {
	own := c.Pool.of(to.site)
	to.arrival = own.arrival()
	tried := own.connected(0) // no extra wait, which would delay the fallback to relays
	if tried {
		conn, err := own.take(ctx, 0, to.take)
		if err == nil || errors.Is(err, errRefused) || ctx.Err() != nil {
			return conn, err
		}
	}

	v := c.Views.Load()
	plan, last := c.Planner.Plan(v, to.site), c.lastSearch(to.site)
	to.relayOnly = to.probe && last.err == nil
	var attempts []attempt
	// Also wait for a direct connection, because the site may have just started, or may not have noticed yet
	// that this node has started.
	if !tried && slices.Contains(plan.Wanted(func(string) bool { return false }), c.Self) {
		attempts = append(attempts, func(ctx context.Context) outcome {
			conn, err := own.take(ctx, 0, to.take)
			return outcome{conn: conn, err: err}
		})
	}

	atOnce := len(attempts) + 1
	for i, r := range c.relaysToAsk(v, plan, to, last) {
		attempts = append(attempts, func(ctx context.Context) outcome {
			if to.probe && i > 0 && !c.maySearch() {
				return outcome{}
			}
			conn, err := c.dialVia(ctx, r.ID, to)
			if err != nil {
				err = fmt.Errorf("relay %s: %w", nameOf(v, r.ID), err)
			}
			return outcome{conn, r.ID, err}
		})
	}

	got := race(ctx, attempts, atOnce)
	if got.conn != nil {
		if got.relay != last.relay || last.err != nil || time.Since(last.at) >= preferFor {
			c.saveSearch(to.site, searchResult{at: time.Now(), relay: got.relay})
		}
		return got.conn, nil
	}

	if got.err != nil && !errors.Is(ctx.Err(), context.Canceled) {
		c.saveSearch(to.site, searchResult{at: time.Now(), relay: last.relay, err: got.err})
	}
	if why := cmp.Or(got.err, last.err); why != nil {
		return nil, fault.New(fault.Unavailable, "%w, and no relay can reach it: %w", errNoSpare, why)
	}
	return nil, errNoSpare
}

func nameOf(v *state.View, id string) string {
	if n := v.Keyring.Nodes[id]; n != nil {
		return n.Name
	}
	return id
}

// maySearch reports whether the rate limit allows a probe to try another relay after its first.
func (c *Caller) maySearch() bool {
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.searches == nil {
		c.searches = rate.NewLimiter(searchesPerSecond, searchesAtOnce)
	}
	return c.searches.Allow()
}

func (c *Caller) lastSearch(site string) searchResult {
	c.mu.Lock()
	defer c.mu.Unlock()
	return c.known[site]
}

func (c *Caller) saveSearch(site string, m searchResult) {
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.known == nil {
		c.known = map[string]searchResult{}
	}
	c.known[site] = m
}

// forgetFormer discards the state of sites that are no longer in the mesh.
func (c *Caller) forgetFormer() {
	v := c.Views.Load()
	if v == nil {
		return
	}
	former := func(id string) bool {
		n := v.Keyring.Nodes[id]
		return n == nil || n.State.Final()
	}
	c.Pool.forget(former)
	c.mu.Lock()
	defer c.mu.Unlock()
	maps.DeleteFunc(c.known, func(id string, _ searchResult) bool { return former(id) })
}

// relaysToAsk returns the relays to try, in order: the last one that worked, relays in this node's region,
// the site's preferred relays, and then its fallbacks. Different callers spread their load over equally good
// relays.
func (c *Caller) relaysToAsk(v *state.View, plan *Plan, to call, last searchResult) []Relay {
	site, self := v.Keyring.Nodes[to.site], v.Keyring.Nodes[c.Self]
	rest := cooldown
	if to.probe {
		rest += time.Duration(plan.Callers) * cooldownPerCaller
	}

	if site == nil || self == nil || last.err != nil && time.Since(last.at) < rest ||
		to.probe && (site.Silent || site.State == keyring.NodeExpired) {
		return nil
	}

	relays, key := slices.Clone(plan.Relays), rendezvous.KeyOf(c.Self)
	slices.SortFunc(relays[:min(plan.Keep, len(relays))], func(a, b Relay) int {
		return cmp.Compare(key.Rank(rendezvous.KeyOf(a.ID)), key.Rank(rendezvous.KeyOf(b.ID)))
	})

	distance := func(r Relay) int {
		switch {
		case r.ID == last.relay && time.Since(last.at) < preferFor:
			return 0
		case r.Region == self.Region && !v.Keyring.Nodes[r.ID].Silent:
			return 1
		}
		return 2
	}
	slices.SortStableFunc(relays, func(a, b Relay) int { return cmp.Compare(distance(a), distance(b)) })
	return slices.DeleteFunc(relays, func(r Relay) bool { return r.ID == c.Self })
}

// dialVia connects to a site through the given relay.
func (c *Caller) dialVia(ctx context.Context, relay string, to call) (net.Conn, error) {
	proto, what := peer.ProtoRelay, byte(connect)
	if to.take == takeMesh {
		proto = peer.ProtoRelayMesh
	}
	if to.relayOnly {
		what = look
	}

	outer, err := c.Dial(ctx, proto, relay)
	if err != nil {
		return nil, err
	}
	if err := askRelay(ctx, outer, what, to.site); err != nil {
		return nil, err
	}
	if to.relayOnly {
		return outer, nil
	}

	watch(outer)
	retired, retire := context.WithCancel(context.Background())
	stop := context.AfterFunc(to.arrival, retire)
	inner, err := c.Shake(ctx, &framed{Conn: outer, retire: retire, closed: func() { stop() }},
		protocols[to.take], to.site)
	if err != nil {
		return nil, err
	}
	return &relayed{inner, retired}, nil
}

// relayed is a connection to a site through a relay.
type relayed struct {
	net.Conn
	retired context.Context
}

// OnRetire arranges for f to run in its own goroutine when the connection should stop taking new requests.
// Requests in progress can finish. A relay's shutdown notice is only detected while the connection is being
// read.
func (r *relayed) OnRetire(f func()) { context.AfterFunc(r.retired, f) }

// CloseWrite shuts down the writing side of the connection.
func (r *relayed) CloseWrite() error { return r.Conn.(interface{ CloseWrite() error }).CloseWrite() }
