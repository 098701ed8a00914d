package proxy

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"slices"
	"time"

	"github.com/iapmesh/iapmesh/node/proxy/gateway/probe"
	"github.com/iapmesh/iapmesh/node/proxy/upstream"
	"github.com/iapmesh/iapmesh/node/resource"
	"github.com/iapmesh/iapmesh/node/state"
)

// maxCheckedServers is how many servers of one fleet a proxy logs in to for doctor, which has only seconds.
const maxCheckedServers = 100

// fleetTargets returns the targets for the servers of a fleet to which this proxy connects directly. The
// servers that doctor cannot check share one target, which gives the reason.
func (p *Proxy) fleetTargets(rp *routePlan) (out []*Target) {
	r := rp.route
	servers := slices.DeleteFunc(slices.Clone(r.Upstreams), func(u resource.Upstream) bool {
		return u.Region != "" && u.Region != p.cfg.Region
	})
	unchecked := func(cause, remedy string) []*Target {
		return append(out, &Target{Config: upstream.Config{URL: fleetLogin(r).Upstream}, Routes: []string{r.Name},
			LogIn: func(context.Context, string, time.Duration) map[string]error {
				return map[string]error{"": &probe.Unproved{Cause: cause, Remedy: remedy}}
			}})
	}

	switch {
	case len(servers) == 0:
		return nil
	case !r.ListsServers():
		return unchecked("the route has a template instead of a list of servers", "log in to a few of the servers")
	case len(r.Accounts()) == 0:
		return unchecked("the route has only personal accounts", "log in with your own account")
	case slices.ContainsFunc(p.logins.Failing(), func(f probe.Failing) bool { return f.Login == fleetLogin(r) }):
		return unchecked("logins are failing, and further attempts could get the proxy banned",
			"resolve the warning about this route's logins")
	}

	for _, server := range servers[:min(len(servers), maxCheckedServers)] {
		out = append(out, p.serverTarget(rp, server))
	}
	if more := len(servers) - maxCheckedServers; more > 0 {
		return unchecked(fmt.Sprintf("only the first %d of %d servers were checked", len(out), len(servers)),
			"log in to a few of the other servers")
	}
	return out
}

func (p *Proxy) serverTarget(rp *routePlan, server resource.Upstream) *Target {
	check := p.checkLogins(rp, server.URL, server.Server)
	logIn := func(ctx context.Context, caller string, limit time.Duration) map[string]error {
		results := check(ctx, caller, limit)
		if !slices.Contains(slices.Collect(maps.Values(results)), nil) {
			return results
		}

		// The server trusts the CA, and need not have every account of the fleet.
		for account, err := range results {
			if f, ok := errors.AsType[*probe.Failure](err); ok && !f.AllAccounts {
				results[account] = &probe.Unproved{Cause: "it accepts other accounts, but not " + account,
					Remedy: "if this server should have the account, check the sshd log"}
			}
		}
		return results
	}
	return &Target{Config: upstream.Config{URL: server.URL}, Routes: []string{rp.route.Name}, LogIn: logIn}
}

// findServerLogin is like findLogin, but for one server of a fleet.
func (p *Proxy) findServerLogin(view *state.View, rp *routePlan, l probe.Login) *probe.Target {
	server, ok := view.Config.Server(rp.route, l.Server)
	if !ok || upstreamName(server.URL) != l.Upstream || !slices.Contains(rp.route.Accounts(), l.Account) {
		return nil
	}
	return p.serverLoginTarget(view, rp, server, serverLogin{l.Server, l.Account})
}
