package proxy

import (
	"cmp"
	"context"
	"errors"
	"math/rand/v2"
	"slices"
	"time"

	"github.com/iapmesh/iapmesh/cluster/health"
	"github.com/iapmesh/iapmesh/internal/diag"
	"github.com/iapmesh/iapmesh/internal/diag/wording"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node/proxy/gateway/probe"
	"github.com/iapmesh/iapmesh/node/proxy/healthcheck"
	"github.com/iapmesh/iapmesh/node/proxy/upstream"
)

// served returns the routes that this node serves, sorted by name.
func (p *Proxy) served() []*routePlan {
	view := p.cfg.Views.Load()
	if view == nil {
		return nil
	}
	node := view.Keyring.Nodes[p.cfg.Node]
	return slices.DeleteFunc(slices.Clone(p.planFor(view).ordered),
		func(rp *routePlan) bool { return !view.Selects(node, rp.route) })
}

func (p *Proxy) servedGroups() (groups []*upstream.Group) {
	for _, rp := range p.served() {
		groups = append(groups, rp.upstreams)
	}
	return groups
}

// checkHealth checks the upstreams of all routes that this node serves, until ctx is canceled.
func (p *Proxy) checkHealth(ctx context.Context) {
	for ctx.Err() == nil {
		p.upstreams.Check(ctx, p.servedGroups())
	}
}

// Probe probes the upstreams of the routes that this node serves, and the proxies in other regions that those
// routes need, until ctx is canceled. It overwrites by.Groups.
func (p *Proxy) Probe(ctx context.Context, by upstream.Prober) {
	by.Groups = func() ([]*upstream.Group, int) { return p.servedGroups(), p.proxiesAlike() }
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

// upstreamStatus is the status of a route's upstream, as shown in warnings, metrics, "get routes" and the
// console.
type upstreamStatus struct {
	failure   upstream.Failure // a failure of its address, HTTP health or logins
	answering bool             // it has no failure and responded to its last request or health check
}

// statusOf combines the address, HTTP and login health of an upstream. The logins argument is the result of
// failingLogins.
func (rp *routePlan) statusOf(u *upstream.Upstream, logins []probe.Failing) upstreamStatus {
	failure := u.Failure()
	if failure.Err == nil && rp.http != nil {
		f := rp.http.Failure(u.Name)
		failure = upstream.Failure(f.Reportable())
		if healthcheck.IsMisconfigured(f.Err) {
			failure = codedFailure(diag.WarnUpstreamMisconfigured, wording.Misconfigured+f.Err.Error(), f.Since)
		}
	}
	for _, l := range logins {
		if failure.Err == nil && l.Route == rp.route.Name && l.Upstream == u.Name {
			failure = loginFailure(l)
		}
	}

	refuses := rp.http != nil && rp.http.Refuses(u.Name)
	return upstreamStatus{failure, failure.Err == nil && u.Answering() && !refuses}
}

func loginFailure(l probe.Failing) upstream.Failure {
	return codedFailure(diag.WarnUpstreamLogin, wording.LoginFailure+l.Cause, l.Since)
}

func codedFailure(code, text string, since time.Time) upstream.Failure {
	short := healthcheck.Failure{Err: errors.New(text)}.Reportable()
	return upstream.Failure{Since: since, Err: health.UpstreamError{Code: code, Text: short.Err.Error()}}
}

// FailingUpstream is an upstream that is unreachable, fails its HTTP checks or refuses the mesh's login.
type FailingUpstream struct {
	Route, Upstream string
	upstream.Failure
}

// failingFor is how long an upstream must fail before it is reported, which gives it time to restart.
const failingFor = 10 * time.Second

// FailingUpstreams returns the upstreams that have been failing for at least ten seconds, sorted by route. A
// proxy in another region is listed for only one route, and is omitted if the leader already knows that it is
// unresponsive.
func (p *Proxy) FailingUpstreams() []FailingUpstream {
	var out []FailingUpstream
	add := func(route, name string, f upstream.Failure) {
		if f.Err != nil && p.cfg.Now().Sub(f.Since) >= failingFor {
			out = append(out, FailingUpstream{route, name, f})
		}
	}

	served, logins := p.served(), p.failingLogins()
	var groups []*upstream.Group
	for _, rp := range served {
		groups = append(groups, rp.upstreams)
		for _, u := range rp.upstreams.Fixed() {
			if !u.Silent() {
				add(rp.route.Name, u.Name, rp.statusOf(u, logins).failure)
			}
		}
		for _, l := range logins {
			if rp.fleet != nil && l.Route == rp.route.Name {
				add(l.Route, l.Upstream, loginFailure(l))
			}
		}
	}
	for route, u := range upstream.Proxies(groups) {
		if !u.Silent() {
			add(route, u.Name, u.Failure())
		}
	}

	slices.SortFunc(out, func(a, b FailingUpstream) int {
		return cmp.Or(cmp.Compare(a.Route, b.Route), cmp.Compare(a.Upstream, b.Upstream))
	})
	return out
}

// AnsweringUpstreams yields the route and URL of each upstream that responded to its last request or health
// check and is not failing. It omits proxies in other regions. It starts at a random route, so that a report
// with limited room does not always omit the same routes.
func (p *Proxy) AnsweringUpstreams(yield func(route, url string) bool) {
	served, logins := p.served(), p.failingLogins()
	start := rand.N(len(served) + 1) //nolint:gosec // no secret
	for _, rp := range slices.Concat(served[start:], served[:start]) {
		for _, u := range rp.upstreams.Fixed() {
			if !u.IsNode() && rp.statusOf(u, logins).answering && !yield(rp.route.Name, u.Name) {
				return
			}
		}
	}
}
