package proxy

import (
	"cmp"
	"context"
	"net/http"
	"slices"
	"strings"
	"time"

	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node/resource"
	"github.com/iapmesh/iapmesh/node/upstream"
)

// served returns the routes that this node serves.
func (p *Proxy) served() []*routePlan {
	var out []*routePlan
	view := p.cfg.Views.Load()
	if view == nil {
		return nil
	}
	node := view.Keyring.Nodes[p.cfg.Node]
	for r, rp := range p.planFor(view).routes {
		if node != nil && view.Selects(node, r) {
			out = append(out, rp)
		}
	}
	return out
}

// checkHealth checks the upstreams of all routes that this node serves, until ctx ends.
func (p *Proxy) checkHealth(ctx context.Context) {
	for ctx.Err() == nil {
		var groups []*upstream.Group
		for _, rp := range p.served() {
			groups = append(groups, rp.upstreams)
		}
		p.upstreams.Check(ctx, groups)
	}
}

// Probe tries the upstreams of the routes that this node serves, and the proxies of other regions that they
// need, until ctx ends. It sets by.Groups.
func (p *Proxy) Probe(ctx context.Context, by upstream.Prober) {
	by.Groups = func() (map[*upstream.Group]string, int) {
		hosts := map[*upstream.Group]string{}
		for _, rp := range p.served() {
			hosts[rp.upstreams] = hostWithoutUser(rp.route)
		}
		return hosts, p.proxiesAlike()
	}
	by.Run(ctx)
}

// proxiesAlike counts the proxies of this region that serve the same routes as this one.
func (p *Proxy) proxiesAlike() (count int) {
	view := p.cfg.Views.Load()
	if view == nil {
		return 0
	}
	self := view.Keyring.Nodes[p.cfg.Node]
	for _, n := range view.Keyring.ProxiesIn(p.cfg.Region) {
		if self != nil && n.State == keyring.NodeActive && !n.Silent && n.RouteSelector == self.RouteSelector {
			count++
		}
	}
	return count
}

// hostWithoutUser is the Host for a request that the node sends by itself; empty: that of the upstream.
func hostWithoutUser(r *resource.Route) string {
	if r.Host == resource.HostOfUpstream {
		return ""
	}
	return cmp.Or(r.Host, checkedHost(r.Hosts))
}

// prepareCheck makes a health check look like a request of the route. Many applications refuse or redirect
// any other, whether they are healthy or not.
func (p *Proxy) prepareCheck(route string, r *http.Request) error {
	view := p.cfg.Views.Load()
	rp := p.planFor(view).routes[view.Config.Route(route)]
	if rp == nil {
		return fault.New(fault.NotFound, "route %s was deleted", route)
	}
	host := checkedHost(rp.route.Hosts)
	if rp.route.Host != resource.HostOfUpstream {
		r.Host = cmp.Or(rp.route.Host, host)
	}
	for _, own := range rp.requests {
		r.Header.Set(own.name, own.value)
	}
	for _, s := range rp.secrets {
		value, err := s.open(p, view.Keyring)
		if err != nil {
			return err
		}
		r.Header.Set(s.name, value)
	}
	r.Header.Set("X-Forwarded-Host", host)
	r.Header.Set("X-Forwarded-Proto", "https")
	r.Header.Set("X-Forwarded-Port", "443")
	r.Header.Set("Forwarded", "host="+host+";proto=https")
	return nil
}

// checkedHost is the first host of a route that is no wildcard. If all are, it is a name below the first.
func checkedHost(hosts []string) string {
	first := max(0, slices.IndexFunc(hosts, func(h string) bool { return !strings.HasPrefix(h, "*") }))
	return strings.Replace(hosts[first], "*", "health-check", 1)
}

// FailingUpstream is one from which the users of this node get nothing.
type FailingUpstream struct {
	Route, Upstream string
	upstream.Failure
}

// failingFor is how long an upstream may restart before it counts as failing.
const failingFor = 10 * time.Second

// FailingUpstreams returns those that have failed for ten seconds or more, in the order of their routes. A
// proxy of another region is named for one route only, and not at all if the leader knows that it is silent.
func (p *Proxy) FailingUpstreams() []FailingUpstream {
	var out []FailingUpstream
	check := func(route string, u *upstream.Upstream) {
		if f := u.Trouble(); f.Err != nil && p.cfg.Now().Sub(f.Since) >= failingFor && !u.Silent() {
			out = append(out, FailingUpstream{route, u.Name, f})
		}
	}
	served := p.served()
	slices.SortFunc(served, func(a, b *routePlan) int { return cmp.Compare(a.route.Name, b.route.Name) })
	var groups []*upstream.Group
	for _, rp := range served {
		groups = append(groups, rp.upstreams)
		for _, u := range rp.upstreams.Fixed() {
			check(rp.route.Name, u)
		}
	}
	for route, u := range upstream.Proxies(groups) {
		check(route, u)
	}
	slices.SortFunc(out, func(a, b FailingUpstream) int {
		return cmp.Or(cmp.Compare(a.Route, b.Route), cmp.Compare(a.Upstream, b.Upstream))
	})
	return out
}

// AnsweringUpstreams yields the route and the URL of each upstream that has answered its last request or
// health check. Proxies of other regions are left out.
func (p *Proxy) AnsweringUpstreams(yield func(route, url string) bool) {
	for _, rp := range p.served() {
		for _, u := range rp.upstreams.Fixed() {
			if !u.IsNode() && u.Answering() && !yield(rp.route.Name, u.Name) {
				return
			}
		}
	}
}
