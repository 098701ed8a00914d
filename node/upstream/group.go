package upstream

import (
	"context"
	"errors"
	"fmt"
	"hash/crc32"
	"io"
	"math/rand/v2"
	"net"
	"net/http"
	"slices"
	"strings"
	"sync/atomic"
	"time"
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
	retryFor   time.Duration
	takes      func(*Upstream) bool // see WithFailoverIf; nil: all
}

type member struct {
	*Upstream
	id     string // see Group.ID
	weight float64
}

// Group makes the group of a route for a node in region. It is nil without members that have a valid URL.
func (p *Pool) Group(region string, members []Member) *Group {
	p.mu.Lock()
	defer p.mu.Unlock()
	g := &Group{byDistance: make([][]member, 3)}
	for _, m := range members {
		u, err := p.get(m.Config)
		if err != nil {
			continue // routes were validated
		}
		g.retryFor = max(g.retryFor, 2*m.Connect)
		distance := 2
		switch m.Region {
		case region:
			distance = 0
		case "":
			distance = 1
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

// Upstreams returns the upstreams of the group, the nearest first.
func (g *Group) Upstreams() []*Upstream {
	if g == nil {
		return nil
	}
	return g.all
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
	for _, m := range slices.Concat(g.byDistance...) {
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
	region, _, _ := strings.Cut(id, " ")
	var nodes []member
	for _, m := range slices.Concat(g.byDistance...) {
		if m.IsNode() && strings.HasPrefix(m.id, region+" ") {
			nodes = append(nodes, m)
		}
		address, ok := strings.CutPrefix(id, m.id+" ")
		if !ok || m.lookUp(ctx) != nil {
			continue
		}
		for _, u := range *m.addresses.Load() {
			if u.dialer.address == address && u.available(now) {
				return u
			}
		}
	}
	return choose(nodes, now, func(u *Upstream) bool { return u.available(now) })
}

// Follow is Find, but if the name of the upstream no longer has the address in the ID, it returns one that
// the name has now. All nodes with the same answer of DNS choose the same.
func (g *Group) Follow(ctx context.Context, id string) *Upstream {
	if u := g.Find(ctx, id); u != nil {
		return u
	}
	now := time.Now().UnixNano()
	for _, m := range slices.Concat(g.byDistance...) {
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
			if rank := crc32.ChecksumIEEE([]byte(u.dialer.address + address)); u.available(now) && rank >= highest {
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
	for _, healthy := range []bool{true, false} {
		for _, members := range g.byDistance {
			if u := choose(members, now, func(u *Upstream) bool {
				return u.available(now) == healthy && !slices.Contains(tried, u)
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
			_ = u.find(ctx) // the old addresses stay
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
			w := m.weight * u.share(now) / float64(len(all))
			sum += w
			if rand.Float64()*sum < w { //nolint:gosec // no secret
				drawn, weight = u, w
			}
		}
	}
	return drawn, weight
}

// Do sends the request to u, and to others as try says. It sets the scheme and the host of r.URL, and leaves
// it to the caller to close r.Body.
//
// It returns the upstream that answered, or that was tried last. An error says which ones were tried.
func (g *Group) Do(r *http.Request, u *Upstream) (*http.Response, *Upstream, error) {
	ctx := r.Context()
	var sent body
	if repeatable(r) {
		sent.repeats = maxRepeats
	}
	if r.Body != nil {
		sent.ReadCloser = r.Body
		r.Body = &sent
	}
	var res *http.Response
	u, err := g.try(ctx, u, &sent, func(u *Upstream) (err error) {
		r.URL.Scheme, r.URL.Host = u.URL.Scheme, u.URL.Host
		if res, err = u.roundTrip(r); err != nil { //nolint:bodyclose // the caller does it
			at := *r.URL
			r = r.WithContext(ctx) // the transport may still use the other one
			r.URL = &at
		}
		return err
	})
	if err == nil {
		u.noteStatus(res.StatusCode)
	}
	return res, u, err
}

// Dial connects to u, which is a TCP application, or to others as try says. It returns the upstream to which
// it connected, or which it tried last. Call Done of that upstream when the connection is over. It returns no
// connection to a node, which has to get the request by Do.
func (g *Group) Dial(ctx context.Context, u *Upstream) (c net.Conn, _ *Upstream, err error) {
	u, err = g.try(ctx, u, new(body), func(u *Upstream) (err error) {
		if u.IsNode() {
			return nil
		}
		c, err = u.dialer.dial(ctx)
		return err
	})
	return c, u, err
}

// maxRepeats is how often a request is sent to one more upstream because the last one broke it off. If three
// instances of an application end under the same request, it may be what makes them crash.
const maxRepeats = 2

// try calls send for u. If u cannot be reached, it tries the others, one after another. If u breaks off a
// request that can be repeated, another one gets it. The same holds if u does not answer in time, and answers
// nobody else either, nor a health check. Otherwise it is only slow, and to repeat the request would double
// the work.
func (g *Group) try(ctx context.Context, u *Upstream, sent *body, send func(*Upstream) error) (*Upstream,
	error,
) {
	began := time.Now()
	since := began // when u got the request
	var tried []*Upstream
	var all failures
	var err error
	for {
		u.begin()
		u, err = u.resolve(ctx)
		if err == nil {
			u.asked.CompareAndSwap(0, since.UnixNano())
			err = send(u)
		}
		if err == nil {
			u.answered()
			if !u.worked.Load() { // most requests only read it
				u.worked.Store(true)
			}
			return u, nil
		}
		u.Done()
		all = append(all, fmt.Errorf("%s: %w", u.Name, err))
		if ctx.Err() != nil || sent.broken.Load() {
			return u, all // not the fault of the upstream
		}
		unreachable := errors.As(err, new(*DialError))
		u.failed(unreachable, err)
		if !unreachable {
			if sent.repeats == 0 || isTimeout(err) && !u.silent(since) {
				return u, all
			}
			sent.repeats--
			began = time.Now() // the work may have taken long
		}
		if time.Since(began) > g.retryFor {
			return u, all
		}
		tried = append(tried, u)
		other := g.nextAfterLookup(ctx, tried)
		for other != nil && g.takes != nil && !g.takes(other) {
			tried = append(tried, other)
			other = g.nextAfterLookup(ctx, tried)
		}
		if other == nil {
			return u, all
		}
		u, since = other, time.Now()
	}
}

// repeatable reports whether a request can be sent twice without harm.
func repeatable(r *http.Request) bool {
	return r.Body == nil && (r.Method == http.MethodGet || r.Method == http.MethodHead ||
		r.Method == http.MethodOptions)
}

func isTimeout(err error) bool {
	var t net.Error
	return errors.As(err, &t) && t.Timeout()
}

// failures has one error for each upstream that was tried.
type failures []error

func (f failures) Error() string {
	all := make([]string, len(f))
	for i, err := range f {
		all[i] = err.Error()
	}
	return strings.Join(all, "; ")
}

func (f failures) Unwrap() []error { return f }

// Unreached reports whether an error of Do or Dial says that no upstream got anything of the request.
func Unreached(err error) bool {
	all, ok := err.(failures) //nolint:errorlint // it is what they return
	return ok && !slices.ContainsFunc(all, func(err error) bool { return !errors.As(err, new(*DialError)) })
}

// body is a request's body that the next upstream gets if this one could not be reached: transports close it
// in any case.
type body struct {
	io.ReadCloser
	repeats int         // how often the request may still be sent after an upstream has got it
	broken  atomic.Bool // it could not be read to its end
}

func (b *body) Read(p []byte) (int, error) {
	n, err := b.ReadCloser.Read(p)
	if err != nil && !errors.Is(err, io.EOF) {
		b.broken.Store(true)
	}
	return n, err
}

func (*body) Close() error { return nil }
