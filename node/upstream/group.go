package upstream

import (
	"cmp"
	"context"
	"hash/crc32"
	"math/rand/v2"
	"slices"
	"strings"
	"time"

	"github.com/iapmesh/iapmesh/node/internal/healthcheck"
)

// Member is an upstream of one route.
type Member struct {
	Config
	Region string // empty: none
	Weight int    // its share of the requests, compared with the others; default 1
}

// Group has the upstreams of one route.
type Group struct {
	byDistance [][]member // those of this region, those of no region, and those of other regions
	all        []*Upstream
	relayed    *relayed // takes the place of the last of byDistance; nil: no proxies come and go
	retryFor   time.Duration
	takes      func(*Upstream) bool // see WithFailoverIf; nil: all
	pool       *Pool
	route      string // Config.HealthOf of the members
}

// Indexes of Group.byDistance.
const (
	thisRegion = iota
	noRegion
	otherRegions
	distances
)

type member struct {
	*Upstream
	id     string // see Group.ID
	weight float64
}

// Group makes the group of a route for a node in region. It is nil without members that have a valid URL.
func (p *Pool) Group(region string, members []Member) *Group {
	p.mu.Lock()
	defer p.mu.Unlock()
	g := &Group{byDistance: make([][]member, distances), pool: p}
	for _, m := range members {
		u, err := p.get(m.Config)
		if err != nil {
			continue // routes were validated
		}
		g.retryFor, g.route = max(g.retryFor, 2*m.Connect), cmp.Or(g.route, m.HealthOf)
		distance := otherRegions
		switch m.Region {
		case region:
			distance = thisRegion
		case "":
			distance = noRegion
		}
		g.byDistance[distance] = append(g.byDistance[distance],
			member{u, m.Region + " " + m.URL, float64(max(m.Weight, 1))})
	}
	for _, m := range slices.Concat(g.byDistance...) {
		g.all = append(g.all, m.Upstream)
	}
	if len(g.all) == 0 {
		return nil
	}
	return g
}

// Alone makes a group for one connection to a TCP application. The pool does not keep its upstream, and
// nobody checks it. It is nil if the URL is not valid.
func (p *Pool) Alone(c Config) *Group {
	u, err := p.newUpstream(c)
	if err != nil {
		return nil
	}
	u.name = nil // its dialer tries the addresses, without a connection to find them first
	g := &Group{byDistance: make([][]member, distances), all: []*Upstream{u}}
	g.byDistance[thisRegion] = []member{{u, " " + c.URL, 1}}
	return g
}

// httpHealth returns the HTTP health of the group's route; nil if it has none.
func (g *Group) httpHealth() *healthcheck.Route {
	if g == nil || g.pool == nil {
		return nil
	}
	return g.pool.httpHealth(g.route)
}

// Upstreams returns the upstreams of the group, the nearest first.
func (g *Group) Upstreams() (all []*Upstream) {
	if g == nil || g.relayed == nil {
		return g.Fixed()
	}
	for m := range g.members {
		all = append(all, m.Upstream)
	}
	return all
}

// Fixed is Upstreams without those of a Relay, which may be thousands.
func (g *Group) Fixed() []*Upstream {
	if g == nil {
		return nil
	}
	return g.all
}

func (g *Group) at(distance int) []member {
	if distance == otherRegions && g.relayed != nil {
		return g.relayed.members()
	}
	return g.byDistance[distance]
}

// members yields all, the nearest first.
func (g *Group) members(yield func(member) bool) {
	for distance := range distances {
		for _, m := range g.at(distance) {
			if !yield(m) {
				return
			}
		}
	}
}

// regionOf returns the region in an ID.
func regionOf(id string) string {
	region, _, _ := strings.Cut(id, " ")
	return region
}

// WithoutFailover returns the same group, but one whose Do tries only the upstream that it is given.
func (g *Group) WithoutFailover() *Group {
	only := *g
	only.retryFor = -1
	return &only
}

// WithFailoverIf returns a group that tries another upstream only if takes, which is called just before,
// reports true.
func (g *Group) WithFailoverIf(takes func(*Upstream) bool) *Group {
	only := *g
	only.takes = takes
	return &only
}

// ID names an upstream of the group. Its name is the same on all nodes.
func (g *Group) ID(u *Upstream) string {
	for m := range g.members {
		if slices.Contains(*m.addresses.Load(), u) {
			return m.id + " " + u.dialer.address
		}
	}
	return ""
}

// Find returns the upstream with this ID, or a node of its region. It returns nil if there is none, or if it
// is left out.
func (g *Group) Find(ctx context.Context, id string) *Upstream {
	now := time.Now().UnixNano()
	region := regionOf(id)
	var nodes []member
	for m := range g.members {
		if m.IsNode() && regionOf(m.id) == region {
			nodes = append(nodes, m)
		}
		address, ok := strings.CutPrefix(id, m.id+" ")
		if !ok || m.lookUp(ctx) != nil {
			continue
		}
		for _, u := range *m.addresses.Load() {
			if u.dialer.address == address && u.rank(now) == rankHealthy {
				return u
			}
		}
	}
	for r := range ranks {
		if u := choose(nodes, now, func(u *Upstream) bool {
			return u.rank(now) <= r && u.health.Available(now) && u.connections.health.Healthy()
		}); u != nil {
			return u
		}
	}
	return nil
}

// Follow is Find, but if the name of the upstream no longer has the address in the ID, it returns one that
// the name has now. All nodes with the same answer of DNS choose the same.
func (g *Group) Follow(ctx context.Context, id string) *Upstream {
	if u := g.Find(ctx, id); u != nil {
		return u
	}
	now := time.Now().UnixNano()
	for m := range g.members {
		address, ok := strings.CutPrefix(id, m.id+" ")
		if !ok || m.name == nil || !m.resolved() {
			continue
		}
		var chosen *Upstream
		var highest uint32
		for _, u := range *m.addresses.Load() {
			if u.dialer.address == address { // it is down, and the others may be other instances
				return nil
			}
			rank := crc32.ChecksumIEEE([]byte(u.dialer.address + address))
			if u.health.Available(now) && rank >= highest {
				chosen, highest = u, rank
			}
		}
		return chosen
	}
	return nil
}

// Pick chooses an upstream. Healthy ones come first, then near ones; of the rest, it is the one with fewer
// open requests of two that are drawn by weight.
func (g *Group) Pick() *Upstream { return g.next(nil) }

// next is Pick without those that were tried; nil if there is no other.
func (g *Group) next(tried []*Upstream) *Upstream {
	now := time.Now().UnixNano()
	for r := range ranks {
		for distance := range distances {
			// Not ==: the rank of an upstream may fall meanwhile, and the last round must find it.
			if u := choose(g.at(distance), now, func(u *Upstream) bool {
				return u.rank(now) <= r && !slices.Contains(tried, u)
			}); u != nil {
				return u
			}
		}
	}
	return nil
}

// nextAfterLookup is next. Before it gives up, it looks up names again.
func (g *Group) nextAfterLookup(ctx context.Context, tried []*Upstream) *Upstream {
	if u := g.next(tried); u != nil {
		return u
	}
	for _, u := range g.all {
		if u.name != nil && u.resolved() {
			_ = u.find(ctx) // the request fails with the errors of its attempts
		}
	}
	return g.next(tried)
}

func choose(from []member, now int64, may func(*Upstream) bool) *Upstream {
	a, weightA := draw(from, now, may)
	if a == nil {
		return nil
	}
	b, weightB := draw(from, now, func(u *Upstream) bool { return u != a && may(u) })
	if b != nil && float64(b.open.Load())*weightA < float64(a.open.Load())*weightB {
		return b
	}
	return a
}

// draw returns a random upstream and its weight. The addresses of a name share its weight.
func draw(from []member, now int64, may func(*Upstream) bool) (drawn *Upstream, weight float64) {
	sum := 0.0
	for _, m := range from {
		all := *m.addresses.Load()
		for _, u := range all {
			if !may(u) {
				continue
			}
			w := m.weight * u.health.Share(now) / float64(len(all))
			sum += w
			if rand.Float64()*sum < w { //nolint:gosec // no secret
				drawn, weight = u, w
			}
		}
	}
	return drawn, weight
}
