package doctor

import (
	"cmp"
	"context"
	"errors"
	"time"

	"github.com/iapmesh/iapmesh/cluster/health"
	"github.com/iapmesh/iapmesh/internal/diag"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node/proxy"
	"github.com/iapmesh/iapmesh/node/proxy/gateway/probe"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// tryLogins checks that the mesh can log in to an upstream server. The caller sets the checks' objects.
func tryLogins(run context.Context, t *proxy.Target, caller string) (out []*iapmeshv1.Check) {
	const area = health.AreaUpstreams
	login := health.About(diag.CheckUpstreamLogin, "")

	for account, err := range t.LogIn(run, cmp.Or(caller, "an administrator"), answerWait) {
		failure, failed := errors.AsType[*probe.Failure](err)
		unproved, open := errors.AsType[*probe.Unproved](err)
		switch {
		case failed:
			out = append(out, area.Finding(login, failure.Cause, failure.Remedy))
		case open:
			out = append(out, area.NotChecked(login, unproved.Cause, unproved.Remedy))
		case err != nil:
			out = append(out, judgeUpstream(run, t, 0, err))
		case account == "":
			out = append(out, area.OK(login, "it accepts a request with the route's headers"))
		default:
			out = append(out, area.OK(login, "the mesh can log in as %s", account))
		}
	}
	return out
}

// networkRequest returns a CheckNetworkRequest that names the administrator who started the run.
func (r *round) networkRequest(ctx context.Context) *iapmeshv1.CheckNetworkRequest {
	if r.Caller == nil {
		return &iapmeshv1.CheckNetworkRequest{}
	}
	return &iapmeshv1.CheckNetworkRequest{Caller: r.Caller(ctx)}
}

// headStart is how long the other proxies in a group wait for the primary to start the network checks.
const headStart = 2 * time.Second

// primary is the preferred proxy for running a group's network checks. Each proxy rate limits its own failed
// logins, so alternating between proxies could lock an account.
type primary struct {
	id   string
	over context.Context // done when the primary has finished or its head start has expired
	end  context.CancelFunc
}

// choosePrimary selects the primary of each group. It prefers this control node, which runs the network
// checks in any case.
func (r *round) choosePrimary(ctx context.Context) {
	r.primary = map[group]*primary{}
	for _, n := range r.view.Keyring.NodesByRegion() {
		g := group{n.Region, n.RouteSelector}
		switch {
		case !n.Trusted() || !n.HasRole(keyring.RoleProxy) || r.untried[n.ID]:
		case r.primary[g] == nil:
			u := &primary{id: n.ID}
			u.over, u.end = context.WithTimeout(ctx, headStart)
			r.primary[g] = u
		case n.ID == r.NodeID:
			r.primary[g].id = n.ID
		}
	}
}

// takeInTurn is like take, but first gives the primary of the node's group its head start.
func (r *round) takeInTurn(n *keyring.Node) bool {
	g := group{n.Region, n.RouteSelector}
	if u := r.primary[g]; u != nil && u.id != n.ID {
		<-u.over.Done()
	}
	return r.take(g)
}

// endTurn is called after a node has been queried. If the node is a primary, it ends the head start.
func (r *round) endTurn(n *keyring.Node) {
	if u := r.primary[group{n.Region, n.RouteSelector}]; u != nil && u.id == n.ID {
		u.end()
	}
}
