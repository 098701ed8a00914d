package proxy

import (
	"context"
	"errors"
	"fmt"
	"net"
	"slices"
	"strings"
	"sync"
	"time"

	"github.com/iapmesh/iapmesh/node/proxy/gateway/probe"
	"github.com/iapmesh/iapmesh/node/proxy/healthcheck"
	"github.com/iapmesh/iapmesh/node/resource"
	"github.com/iapmesh/iapmesh/node/state"
)

// A fleet has a single login health state, however many servers it has. The state tells whether the servers
// trust the route's CA. One refused login does not prove that they do not: the server may be misconfigured or
// lack the account, and a user can pick such a server on purpose. The follow-up probe therefore goes to the
// server that is most likely to accept it.

const (
	// keptLogins is the number of successful logins to remember. Keeping two ensures that one of them is at a
	// different server from the one that fails.
	keptLogins = 2

	// Probes must not log in to personal accounts. For those accounts, the login warning is instead raised once
	// refusedUsers users in a row have been refused.
	refusedUsers       = 2
	personalWarningFor = time.Hour // how long the warning lasts after the last refusal
)

var errPersonalLogins = errors.New("its servers have refused the personal accounts of several users in a " +
	"row. Check that their TrustedUserCAKeys contains the output of \"iapmesh ssh-ca\"")

// serverLogin is a login at one server of a fleet.
type serverLogin struct{ server, account string }

// fleetLogins tracks the results of users' logins to a fleet. Its size does not depend on the size of the
// fleet.
type fleetLogins struct {
	mu         sync.Mutex
	anyWorked  bool
	worked     []serverLogin // logins with shared accounts at distinct servers, latest first
	candidates []serverLogin // logins for the next probe to try, best first

	personal    healthcheck.State
	refused     []string // personal accounts refused since the last successful login
	lastRefusal time.Time
}

// fleetLogin returns the probe.Login that represents a whole fleet in the probe.Monitor.
func fleetLogin(r *resource.Route) probe.Login {
	return probe.Login{Route: r.Name, Upstream: "ssh://" + r.Hosts[0] + ":" + r.TCPPort()}
}

// observeFleetLogin records the result of a user's login to one of a fleet's servers.
func (p *Proxy) observeFleetLogin(route string, l serverLogin, worked bool, risk probe.Risk) {
	n := p.plan.Load()
	rp := n.named(route)
	if rp == nil || rp.fleet == nil {
		return
	}

	// A failed login has a risk other than Harmless only if the server authenticated itself and received the
	// certificate. Such a risk therefore means that the server refused the login.
	r, refused := rp.route, risk != probe.Harmless
	rp.fleet.forget(func(l serverLogin) bool {
		_, exists := n.view.Config.Server(r, l.server)
		return !exists || !slices.Contains(r.Accounts(), l.account)
	})

	switch {
	case worked:
		rp.fleet.accepted(r, l)
		p.logins.Worked(fleetLogin(r), "")
	case !refused && !r.ListsServers(): // the user may have mistyped the name
	case rp.fleet.failed(r, l, refused, p.cfg.Now()):
		p.logins.Failed(fleetLogin(r), "", risk)
	}
}

func (f *fleetLogins) accepted(r *resource.Route, l serverLogin) {
	f.mu.Lock()
	defer f.mu.Unlock()
	f.anyWorked, f.refused = true, nil
	f.personal.Pass()

	if slices.Contains(r.Accounts(), l.account) {
		others := slices.DeleteFunc(f.worked, func(w serverLogin) bool { return w.server == l.server })
		f.worked = append([]serverLogin{l}, others[:min(len(others), keptLogins-1)]...)
	}
}

// failed records a failed login, chooses the candidates for a probe, and reports whether there are any.
func (f *fleetLogins) failed(r *resource.Route, l serverLogin, refused bool, now time.Time) bool {
	f.mu.Lock()
	defer f.mu.Unlock()
	shared := slices.Contains(r.Accounts(), l.account)
	if !shared && refused {
		f.refusePersonal(l.account, now)
	}

	// Prefer logins that have worked before, at a different server if possible.
	f.candidates = slices.Clone(f.worked)
	if len(f.worked) > 0 && f.worked[0].server == l.server {
		slices.Reverse(f.candidates)
	}
	if f.anyWorked || len(r.Accounts()) == 0 {
		return len(f.candidates) > 0
	}

	// Nothing has worked yet. Prefer a second opinion from another server of the same region.
	if !shared {
		l.account = r.Accounts()[0]
	}
	i := slices.IndexFunc(r.Upstreams, func(u resource.Upstream) bool { return u.Server == l.server })
	if i >= 0 {
		other := slices.IndexFunc(r.Upstreams, func(u resource.Upstream) bool {
			return u.Server != l.server && u.Region == r.Upstreams[i].Region
		})
		if other >= 0 {
			f.candidates = append(f.candidates, serverLogin{r.Upstreams[other].Server, l.account})
		}
	}
	f.candidates = append(f.candidates, l)
	return true
}

// refusePersonal records that a login to a personal account was refused. The caller must hold f.mu.
func (f *fleetLogins) refusePersonal(account string, now time.Time) {
	if now.Sub(f.lastRefusal) >= personalWarningFor {
		f.refused = nil
		f.personal.Reset()
	}

	f.lastRefusal = now
	if len(f.refused) < refusedUsers && !slices.Contains(f.refused, account) {
		f.refused = append(f.refused, account)
	}
	if len(f.refused) == refusedUsers {
		f.personal.Fail(errPersonalLogins, now)
	}
}

// personalFailure returns why users cannot log in to their personal accounts.
func (f *fleetLogins) personalFailure(now time.Time) healthcheck.Failure {
	f.mu.Lock()
	defer f.mu.Unlock()
	if now.Sub(f.lastRefusal) >= personalWarningFor {
		return healthcheck.Failure{}
	}
	return f.personal.Failure()
}

// candidate returns the best login to probe among those whose server and account are still in the route.
func (f *fleetLogins) candidate(view *state.View, r *resource.Route) (serverLogin, resource.Upstream, bool) {
	f.mu.Lock()
	defer f.mu.Unlock()
	for _, l := range f.candidates {
		server, ok := view.Config.Server(r, l.server)
		if ok && slices.Contains(r.Accounts(), l.account) {
			return l, server, true
		}
	}
	return serverLogin{}, resource.Upstream{}, false
}

// forget drops the logins that a probe can no longer repeat, because their server or account is gone.
func (f *fleetLogins) forget(gone func(serverLogin) bool) {
	f.mu.Lock()
	defer f.mu.Unlock()
	before := len(f.worked)
	f.worked, f.candidates = slices.DeleteFunc(f.worked, gone), slices.DeleteFunc(f.candidates, gone)
	if before > 0 && len(f.worked) == 0 {
		f.anyWorked = false
	}
}

// serverLoginTarget returns the probe target for a login at one of a fleet's servers, or nil if this proxy
// does not connect to the server directly.
func (p *Proxy) serverLoginTarget(
	view *state.View, rp *routePlan, server resource.Upstream, l serverLogin,
) *probe.Target {
	r := rp.route
	if !hasStandIn(rp.regions[server.Region].upstreams) {
		return nil
	}

	t := p.loginTarget(view, rp, server, l.account, strings.Replace(r.Hosts[0], "*", l.server, 1))
	t.Trial.Dial = func(ctx context.Context) (net.Conn, error) {
		g := p.serverGroup(r, server)
		if g == nil {
			return nil, fmt.Errorf("the URL of server %s is not valid", l.server)
		}
		return g.Pick().Dial(ctx)
	}
	return t
}

// findFleetLogin is like findLogin, but for a whole fleet.
func (p *Proxy) findFleetLogin(view *state.View, rp *routePlan) *probe.Target {
	r := rp.route
	l, server, ok := rp.fleet.candidate(view, r)
	if !ok {
		return nil
	}
	t := p.serverLoginTarget(view, rp, server, l)
	if t == nil {
		return nil
	}

	t.Probe = func(ctx context.Context, trial *probe.Trial) error {
		err := p.probeSSH(ctx, trial)
		failure, _ := errors.AsType[*probe.Failure](err)
		switch {
		case err == nil:
			rp.fleet.accepted(r, l)
		case failure != nil && (failure.Risk != probe.Harmless || r.ListsServers()):
			failure.Cause = fmt.Sprintf("user logins are failing, and so is a probe of server %s: %s. %s", l.server,
				failure.Cause, fleetAdvice(r, failure))
		default:
			rp.fleet.forget(func(other serverLogin) bool { return other.server == l.server })
			return fmt.Errorf("server %s: %v", l.server, err) //nolint:errorlint // it must not be a Failure
		}
		return err
	}
	return t
}

// fleetAdvice returns a suggested fix to include in the warning. The warning needs it because doctor does not
// log in to a fleet's servers while the warning lasts.
func fleetAdvice(r *resource.Route, f *probe.Failure) string {
	if f.Risk == probe.Harmless {
		return "Check the route's host_key and the sshd log"
	}
	return "Check that TrustedUserCAKeys on the servers contains the output of \"iapmesh ssh-ca " + r.Name +
		"\""
}
