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
	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/internal/rendezvous"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node/state"
)

const (
	preferFor = time.Minute // the relay that has answered first, before nearer ones get a chance again
	// After no relay has reached a site, requests do not ask again for restAfter. Probes rest longer by
	// restPerCaller, so that those of all callers together are bounded.
	restAfter     = time.Second
	restPerCaller = 20 * time.Millisecond
	// A probe is budgeted as one handshake, but one that fails would ask each candidate. So the probes of all
	// sites share these further questions: else relays would be busiest just when all sites want to reconnect.
	searchesPerSecond = 10
	searchesAtOnce    = 4 * maxCandidates
)

// Caller connects to sites: over a spare connection of its own if it has one, and else through a relay. All
// fields are required. Errors are Unavailable.
type Caller struct {
	Self    string // the id of this node
	Views   Views
	Planner *Planner
	Pool    *Pool
	Dial    func(ctx context.Context, proto, relay string) (net.Conn, error)
	// Shake does the handshake with the site, and closes the connection after an error.
	Shake func(ctx context.Context, relayed net.Conn, proto, site string) (net.Conn, error)

	mu       sync.Mutex
	known    map[string]memory // by site; guarded by mu
	searches *rate.Limiter     // see maySearch; guarded by mu
}

// memory is how the last search for a relay has ended.
type memory struct {
	at    time.Time
	relay string
	err   error // why there was none
}

// call is what a connection is for.
type call struct {
	site  string
	take  byte
	probe bool
	looks bool // the probe ends at the relay
	// arrival ends when the site connects to this node, which then needs no relay any more.
	arrival context.Context
}

// DialProxy connects for peer.ProtoProxy. A relayed connection has the method OnRetire.
func (c *Caller) DialProxy(ctx context.Context, site string) (net.Conn, error) {
	return c.dial(ctx, call{site: site, take: takeProxy})
}

// DialMesh connects for peer.ProtoMesh.
func (c *Caller) DialMesh(ctx context.Context, site string) (net.Conn, error) {
	conn, err := c.dial(ctx, call{site: site, take: takeMesh})
	if r, ok := conn.(*relayed); ok {
		return r.Conn, nil // gRPC asks who the peer is
	}
	return conn, err
}

// Probe is DialProxy for a connection that is closed at once. Thousands of nodes may probe one site, so a
// probe ends at the relay while all is well, and asks none while the site is silent.
func (c *Caller) Probe(ctx context.Context, site string) (net.Conn, error) {
	return c.dial(ctx, call{site: site, take: takeProxy, probe: true})
}

func (c *Caller) dial(ctx context.Context, to call) (net.Conn, error) {
	own := c.Pool.of(to.site)
	to.arrival = own.arrival()
	tried := own.connected(0) // without patience, because waiting here would delay the fallback to relays
	if tried {
		conn, err := own.take(ctx, 0, to.take)
		if err == nil || errors.Is(err, errRefused) || ctx.Err() != nil {
			return conn, err
		}
	}
	v := c.Views.Load()
	plan, last := c.Planner.Plan(v, to.site), c.recall(to.site)
	to.looks = to.probe && last.err == nil
	var ways []way
	// A site that has just started, or has not noticed yet that this node has, is about to connect.
	if !tried && slices.Contains(plan.Wanted(func(string) bool { return false }), c.Self) {
		ways = append(ways, func(ctx context.Context) outcome {
			conn, err := own.take(ctx, 0, to.take)
			return outcome{conn: conn, err: err}
		})
	}
	atOnce := len(ways) + 1
	for i, r := range c.relaysToAsk(v, plan, to, last) {
		ways = append(ways, func(ctx context.Context) outcome {
			if to.probe && i > 0 && !c.maySearch() {
				return outcome{}
			}
			conn, err := c.through(ctx, r.ID, to)
			if err != nil {
				err = fmt.Errorf("relay %s: %w", nameOf(v, r.ID), err)
			}
			return outcome{conn, r.ID, err}
		})
	}
	got := race(ctx, ways, atOnce)
	if got.conn != nil {
		if got.relay != last.relay || last.err != nil || time.Since(last.at) >= preferFor {
			c.remember(to.site, memory{at: time.Now(), relay: got.relay})
		}
		return got.conn, nil
	}
	if got.err != nil && !errors.Is(ctx.Err(), context.Canceled) {
		c.remember(to.site, memory{at: time.Now(), relay: last.relay, err: got.err})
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

// maySearch reports whether a probe may ask another relay than its first.
func (c *Caller) maySearch() bool {
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.searches == nil {
		c.searches = rate.NewLimiter(searchesPerSecond, searchesAtOnce)
	}
	return c.searches.Allow()
}

func (c *Caller) recall(site string) memory {
	c.mu.Lock()
	defer c.mu.Unlock()
	return c.known[site]
}

func (c *Caller) remember(site string, m memory) {
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.known == nil {
		c.known = map[string]memory{}
	}
	c.known[site] = m
}

// forgetFormer forgets the sites that are out of the mesh.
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
	maps.DeleteFunc(c.known, func(id string, _ memory) bool { return former(id) })
}

// relaysToAsk has the one that worked last, then those of this node's region, then those that the site keeps
// if it can, and then its replacements. Callers spread over relays that are equally good.
func (c *Caller) relaysToAsk(v *state.View, plan *Plan, to call, last memory) []Relay {
	site, self := v.Keyring.Nodes[to.site], v.Keyring.Nodes[c.Self]
	rest := restAfter
	if to.probe {
		rest += time.Duration(plan.Callers) * restPerCaller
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

// through connects through one relay.
func (c *Caller) through(ctx context.Context, relay string, to call) (net.Conn, error) {
	proto, what := peer.ProtoRelay, byte(connect)
	if to.take == takeMesh {
		proto = peer.ProtoRelayMesh
	}
	if to.looks {
		what = look
	}
	outer, err := c.Dial(ctx, proto, relay)
	if err != nil {
		return nil, err
	}
	if err := askRelay(ctx, outer, what, to.site); err != nil {
		return nil, err
	}
	if to.looks {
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

// OnRetire has f called in its own goroutine when the connection should get no new requests. Those under way
// can end. The connection only notices this while it is read.
func (r *relayed) OnRetire(f func()) { context.AfterFunc(r.retired, f) }

// CloseWrite ends one direction.
func (r *relayed) CloseWrite() error { return r.Conn.(interface{ CloseWrite() error }).CloseWrite() }
