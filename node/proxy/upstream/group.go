package upstream

import (
	"cmp"
	"context"
	"hash/crc32"
	"math/rand/v2"
	"slices"
	"strings"
	"time"

	"github.com/iapmesh/iapmesh/node/proxy/healthcheck"
)

// Member is an upstream of one route.
type Member struct {
	Config
	Region string // empty if the upstream has no region
	Weight int    // relative share of requests; default 1
}

// Group holds the upstreams of one route.
type Group struct {
	byDistance [][]member // members indexed by thisRegion, noRegion and otherRegions
	all        []*Upstream
	relayed    *relayed // replaces byDistance[otherRegions]; nil if the route has no Relay
	retryFor   time.Duration
	takes      func(*Upstream) bool // see WithFailoverIf; if nil, all upstreams are allowed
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

// Group returns the upstream group of a route, as seen from a node in region. It returns nil if no member has
// a valid URL.
func (p *Pool) Group(region string, members []Member) *Group {
	p.mu.Lock()
	defer p.mu.Unlock()

	g := &Group{byDistance: make([][]member, distances), pool: p}
	for _, m := range members {
		u, err := p.get(m.Config)
		if err != nil {
			continue // cannot happen, because routes are validated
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

// Alone returns a single-upstream group for one connection to a TCP application. The upstream is neither kept
// in the pool nor health checked. Alone returns nil if the URL is invalid.
func (p *Pool) Alone(c Config) *Group {
	u, err := p.newUpstream(c)
	if err != nil {
		return nil
	}
	u.name = nil // let the dialer resolve the name, which avoids an extra probe connection
	g := &Group{byDistance: make([][]member, distances), all: []*Upstream{u}}
	g.byDistance[thisRegion] = []member{{u, " " + c.URL, 1}}
	return g
}

// httpHealth returns the HTTP health state of the group's route, or nil if there is none.
func (g *Group) httpHealth() *healthcheck.Route {
	if g == nil || g.pool == nil {
		return nil
	}
	return g.pool.routes.HTTPHealth(g.route)
}

// Upstreams returns the upstreams of the group, nearest first.
func (g *Group) Upstreams() (all []*Upstream) {
	if g == nil || g.relayed == nil {
		return g.Fixed()
	}
	for m := range g.members {
		all = append(all, m.Upstream)
	}
	return all
}

// Fixed is like Upstreams, but omits the proxies of a Relay, of which there may be thousands.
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

// members yields all members, nearest first.
func (g *Group) members(yield func(member) bool) {
	for distance := range distances {
		for _, m := range g.at(distance) {
			if !yield(m) {
				return
			}
		}
	}
}

// regionOf returns the region part of an upstream ID (see Group.ID).
func regionOf(id string) string {
	region, _, _ := strings.Cut(id, " ")
	return region
}

// WithoutFailover returns a copy of the group whose Do method tries only the upstream passed to it.
func (g *Group) WithoutFailover() *Group {
	only := *g
	only.retryFor = -1
	return &only
}

// WithFailoverIf returns a copy of the group that fails over to an upstream only if the given predicate
// accepts it. The predicate is called just before each failover.
func (g *Group) WithFailoverIf(accept func(*Upstream) bool) *Group {
	filtered := *g
	filtered.takes = accept
	return &filtered
}

// ID returns an identifier for an upstream of the group. The identifier is the same on all nodes.
func (g *Group) ID(u *Upstream) string {
	for m := range g.members {
		if slices.Contains(*m.addresses.Load(), u) {
			return m.id + " " + u.dialer.address
		}
	}
	return ""
}

// Find returns the upstream with the given ID, or else a node in the ID's region. It returns nil if there is
// no such upstream or it is ejected.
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

// Follow is like Find, but if the upstream's host name no longer resolves to the address in the ID, it
// returns one of the name's current addresses. All nodes that get the same DNS response choose the same
// address.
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
			// The address still exists but is down, and the other addresses may be different instances.
			if u.dialer.address == address {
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

// Pick chooses an upstream, preferring healthy upstreams and then nearby ones. Among equal candidates, it
// draws two at random by weight and takes the one with fewer open requests (power of two choices).
func (g *Group) Pick() *Upstream { return g.next(nil) }

// next is like Pick, but skips the upstreams in tried. It returns nil if none is left.
func (g *Group) next(tried []*Upstream) *Upstream {
	now := time.Now().UnixNano()
	for r := range ranks {
		for distance := range distances {
			// Compare with <=, because an upstream's rank may improve between rounds and the last round must still
			// find it.
			if u := choose(g.at(distance), now, func(u *Upstream) bool {
				return u.rank(now) <= r && !slices.Contains(tried, u)
			}); u != nil {
				return u
			}
		}
	}
	return nil
}

// nextAfterLookup is like next, but resolves host names again before giving up.
func (g *Group) nextAfterLookup(ctx context.Context, tried []*Upstream) *Upstream {
	if u := g.next(tried); u != nil {
		return u
	}
	for _, u := range g.all {
		if u.name != nil && u.resolved() {
			_ = u.updateAddresses(ctx) // on failure, the request reports its earlier errors
		}
	}
	return g.next(tried)
}

func choose(from []member, now int64, eligible func(*Upstream) bool) *Upstream {
	a, weightA := draw(from, now, eligible)
	if a == nil {
		return nil
	}
	b, weightB := draw(from, now, func(u *Upstream) bool { return u != a && eligible(u) })
	if b != nil && float64(b.open.Load())*weightA < float64(a.open.Load())*weightB {
		return b
	}
	return a
}

// draw picks an upstream at random by weight, and returns it with its weight. The addresses of a host name
// share that name's weight.
func draw(from []member, now int64, eligible func(*Upstream) bool) (drawn *Upstream, weight float64) {
	sum := 0.0
	for _, m := range from {
		all := *m.addresses.Load()
		for _, u := range all {
			if !eligible(u) {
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
