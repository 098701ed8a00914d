package upstream

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"maps"
	"net/http"
	"slices"
	"time"

	"github.com/iapmesh/iapmesh/internal/wait"
	"github.com/iapmesh/iapmesh/node/internal/healthcheck"
)

const visitWait = 20 * time.Second // for an HTTP check, with its redirects

// Prober runs the active checks that no route configures: a connection probe for each address, and an HTTP
// check for each address and Host that is suspect or unhealthy (docs/decisions/0113-one-health-model.md).
type Prober struct {
	// Groups returns the groups of the routes that the node serves, and how many nodes of the region serve the
	// same routes. The string is the Host for checks of a group without Config.HealthOf.
	Groups func() (hosts map[*Group]string, nodes int)
	Every  time.Duration // between rounds; default 5 s
	// Passive treats each upstream as if it had Config.Passive.
	Passive bool
}

// probeKey identifies either a connection probe, which upstreams that connect alike share, or an HTTP check.
type probeKey struct {
	connection Config
	address    string
	pace       healthcheck.Pace

	subject *healthcheck.Subject
}

type probes map[probeKey]healthcheck.Check

// Run probes until ctx ends.
func (p *Prober) Run(ctx context.Context) {
	every := cmp.Or(p.Every, checkEvery)
	scheduler := healthcheck.NewScheduler[probeKey](every)
	defer scheduler.Wait()

	for wait.Sleep(ctx, every) == nil {
		hosts, nodes := p.Groups()
		all := probes{}
		all.addConnectionProbes(slices.Collect(maps.Keys(hosts)), p.Passive)
		all.addHTTPChecks(hosts, every)
		scheduler.Round(ctx, all, nodes)
	}
}

func (all probes) addConnectionProbes(groups []*Group, passive bool) {
	upstreams := map[*Upstream]bool{}
	for _, g := range groups {
		for _, u := range g.Fixed() {
			upstreams[cmp.Or(u.connections, u)] = true // a node is probed once for all routes
		}
	}
	for _, u := range Proxies(groups) {
		upstreams[u] = true
	}

	alike := map[probeKey][]*Upstream{}
	for u := range upstreams {
		for _, at := range *u.addresses.Load() {
			if at.needsProbe(passive) {
				key := at.probeKey()
				alike[key] = append(alike[key], at)
			}
		}
	}

	for key, same := range alike {
		cost := healthcheck.CostHandshake
		if u := same[0]; u.name != nil || u.dialer.tls != nil || u.dialer.node != nil {
			cost = healthcheck.CostRequest
		}
		all[key] = healthcheck.Check{Pace: key.pace, Cost: cost, Run: func(ctx context.Context) {
			probeConnection(ctx, same)
		}}
	}
}

func (u *Upstream) needsProbe(passive bool) bool {
	switch {
	case u.dialer.node != nil && u.config.Node == "": // the stand-in of a missing node
		return false
	case u.hasHTTPCheck(), u.health.Unresponsive(): // requests tell more
		return false
	}
	return u.health.Failing() || !passive && !u.config.Passive && u.mayProbe()
}

// mayProbe reports whether a connection probe is harmless. MySQL and sshd count each connection without a
// login against the node, so they must not see it. A server that is failing sees at most one.
func (u *Upstream) mayProbe() bool {
	return !u.opaque || !u.Healthy() || u.pool.halfOpen()
}

func (u *Upstream) probeKey() probeKey {
	key := probeKey{connection: u.config, address: u.dialer.address, pace: healthcheck.PaceIdle}
	key.connection.Answer, key.connection.Health, key.connection.Passive = 0, "", false
	if u.Gone() {
		key.pace = healthcheck.PaceGone
	} else if u.health.Failing() {
		key.pace = healthcheck.PaceFast
	}
	return key
}

func probeConnection(ctx context.Context, same []*Upstream) {
	first := same[0]
	if len(same) == 1 && !first.health.Failing() && first.dialer.node == nil &&
		time.Since(time.Unix(0, first.health.LastResponse())).Abs() < checkEvery {
		return // users have just reached it
	}

	err := first.dialer.probe(context.WithValue(ctx, probeMark{}, true))
	if ctx.Err() != nil {
		return
	}
	for _, u := range same {
		if err != nil {
			u.health.Unreachable(err)
		} else {
			u.health.Connected()
		}
	}
}

// httpTarget is an address of a route, with the Host for checks if the route does not know it.
type httpTarget struct {
	*Upstream
	host string
}

func (all probes) addHTTPChecks(hosts map[*Group]string, patience time.Duration) {
	routes := map[*healthcheck.Route]map[*healthcheck.Address]httpTarget{}
	rechecked := map[*Upstream]bool{}
	for g, host := range hosts {
		route := g.httpHealth()
		if route == nil {
			continue
		}
		if routes[route] == nil {
			routes[route] = map[*healthcheck.Address]httpTarget{}
		}
		for _, u := range g.Fixed() {
			for _, at := range *u.addresses.Load() {
				if !at.speaksHTTP() {
					continue
				}
				routes[route][&at.health] = httpTarget{at, host}

				// A response for any route restores an unresponsive address. Hundreds of routes may share it,
				// and their applications may have scaled to zero, so only one more is checked in each round.
				if at.health.Unresponsive() && !at.hasHTTPCheck() && !rechecked[at] {
					s := route.Subject(&at.health, route.DefaultHost)
					rechecked[at] = !s.NeedsCheck()
					s.Suspect()
				}
			}
		}
	}

	for route, targets := range routes {
		inUse := func(a *healthcheck.Address) bool { return targets[a].Upstream != nil }
		for _, s := range route.Due(inUse, patience) {
			target, pace := targets[s.Address()], healthcheck.PaceFast
			if healthcheck.IsMisconfigured(s.Failure().Err) {
				pace = healthcheck.PaceIdle
			}

			// Keep the address of a name, and its state, while it fails.
			target.lastSuspect.Store(time.Now().UnixNano())
			if target.health.Healthy() || target.health.Unresponsive() { // otherwise there is no connection
				all[probeKey{subject: s}] = healthcheck.Check{Pace: pace, Cost: healthcheck.CostRequest,
					Run: func(ctx context.Context) { target.followUp(ctx, route, s) }}
			}
		}
	}
}

// hasHTTPCheck reports whether the route configures a health check that sends a request.
func (u *Upstream) hasHTTPCheck() bool { return u.config.Health != "" && u.config.Health != HealthTCP }

// followUp confirms or clears a subject that needs a check.
func (t httpTarget) followUp(parent context.Context, route *healthcheck.Route, s *healthcheck.Subject) {
	if !s.NeedsCheck() { // a user was served meanwhile
		return
	}

	ctx, cancel := context.WithTimeout(parent, visitWait)
	defer cancel()
	visitor := healthcheck.Visitor{Method: http.MethodHead, Host: cmp.Or(route.Host(s), t.host),
		Agent: checkAgent}
	if s.Status() == healthcheck.Unhealthy { // HEAD would only double the requests
		visitor.Method = http.MethodGet
	}
	status, err := t.visit(ctx, route, visitor)
	if parent.Err() != nil {
		return
	}
	if visitor.Host != cmp.Or(route.Host(s), t.host) { // a name below a wildcard has worked meanwhile
		return
	}
	if isDialError(err) && t.config.Passive && !t.health.Failing() && s.Status() == healthcheck.Suspect {
		s.Reset() // it has been turned off since, and no user has missed it
		return
	}
	if err != nil && ctx.Err() != nil && !isDialError(err) {
		err = fmt.Errorf("it accepts connections, but does not respond to %s %s within %s", visitor.Method,
			route.Path, visitWait)
	}

	if err == nil || errors.As(err, new(*healthcheck.Inconclusive)) {
		s.Pass()
	} else if !isDialError(err) {
		s.Confirm(err, time.Now())
	}

	switch unresponsive := t.health.Unresponsive() && !t.hasHTTPCheck(); {
	case isDialError(err), unresponsive && status == 0 && err != nil:
		t.health.Unreachable(err)
	case unresponsive && status != 0:
		t.health.Responded()
	}
}
