package upstream

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"net/http"
	"time"

	"github.com/iapmesh/iapmesh/internal/wait"
	"github.com/iapmesh/iapmesh/node/proxy/healthcheck"
)

const visitWait = 20 * time.Second // timeout for an HTTP check, including redirects

// Prober runs the active checks that routes do not need to configure: a connection probe for each address,
// and an HTTP check for each address and Host that is suspect or unhealthy
// (docs/decisions/0113-one-health-model.md).
type Prober struct {
	// Groups returns the groups of the routes that this node serves, and the number of nodes in the region that
	// serve the same routes.
	Groups func() (groups []*Group, nodes int)
	Every  time.Duration // interval between rounds; default 5s
	// Passive treats every upstream as if Config.Passive were set.
	Passive bool
}

// probeKey identifies either an HTTP check or a connection probe. Upstreams with the same connection settings
// share a connection probe.
type probeKey struct {
	connection Config
	address    string
	pace       healthcheck.Pace

	subject *healthcheck.Subject
}

type probes map[probeKey]healthcheck.Check

// Run runs the checks until ctx is done.
func (p *Prober) Run(ctx context.Context) {
	interval := cmp.Or(p.Every, checkEvery)
	scheduler := healthcheck.NewScheduler[probeKey](interval)
	defer scheduler.Wait()

	for wait.Sleep(ctx, interval) == nil {
		groups, nodes := p.Groups()
		all := probes{}
		all.addConnectionProbes(groups, p.Passive)
		all.addHTTPChecks(groups, interval)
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

	byKey := map[probeKey][]*Upstream{}
	for u := range upstreams {
		for _, at := range *u.addresses.Load() {
			if at.needsProbe(passive) {
				key := at.probeKey()
				byKey[key] = append(byKey[key], at)
			}
		}
	}

	for key, same := range byKey {
		cost := healthcheck.CostHandshake
		if u := same[0]; u.name != nil || u.dialer.tls != nil || u.dialer.node != nil {
			cost = healthcheck.CostRequest
		}
		all[key] = healthcheck.Check{Pace: key.pace, Cost: cost, Region: same[0].link.regionName(),
			Run: func(ctx context.Context) { probeConnection(ctx, same) }}
	}
}

func (u *Upstream) needsProbe(passive bool) bool {
	switch {
	case u.dialer.node != nil && u.config.Node == "": // placeholder for a missing node
		return false
	case u.hasHTTPCheck(), u.health.Unresponsive(): // HTTP checks are more informative than a probe
		return false
	}
	return u.health.Failing() || !passive && !u.config.Passive && u.mayProbe()
}

// mayProbe reports whether a connection probe is harmless. MySQL and sshd penalize a client for each
// connection without a login, so the probe must be invisible to them. A failing server sees at most one
// probe.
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
	} else if u.dialer.node != nil {
		key.pace = healthcheck.PacePeer
	}
	return key
}

func probeConnection(ctx context.Context, same []*Upstream) {
	first := same[0]
	if len(same) == 1 && !first.health.Failing() && first.dialer.node == nil &&
		time.Since(time.Unix(0, first.health.LastResponse())).Abs() < checkEvery {
		return // a recent response proves that the upstream is reachable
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

func (all probes) addHTTPChecks(groups []*Group, maxWait time.Duration) {
	routes := map[*healthcheck.Route]map[*healthcheck.Address]*Upstream{}
	rechecked := map[*Upstream]bool{}
	for _, g := range groups {
		route := g.httpHealth()
		if route == nil {
			continue
		}
		if routes[route] == nil {
			routes[route] = map[*healthcheck.Address]*Upstream{}
		}
		for _, u := range g.Fixed() {
			for _, at := range *u.addresses.Load() {
				if !at.speaksHTTP() {
					continue
				}
				routes[route][&at.health] = at

				// A response on any route restores an unresponsive address. Hundreds of routes may share the address,
				// and their applications may have scaled to zero, so each round checks only one additional route.
				if at.health.Unresponsive() && !at.hasHTTPCheck() && !rechecked[at] {
					s := route.Subject(&at.health, route.DefaultHost)
					rechecked[at] = !s.NeedsCheck()
					s.Suspect()
				}
			}
		}
	}

	for route, targets := range routes {
		inUse := func(a *healthcheck.Address) bool { return targets[a] != nil }
		for _, s := range route.Due(inUse, maxWait) {
			target, pace := targets[s.Address()], healthcheck.PaceFast
			if healthcheck.IsMisconfigured(s.Failure().Err) {
				pace = healthcheck.PaceIdle
			}

			// Keep a resolved address and its health state from expiring while it is failing.
			target.lastSuspect.Store(time.Now().UnixNano())
			// Skip the HTTP check for an address that does not accept connections.
			if target.health.Healthy() || target.health.Unresponsive() {
				all[probeKey{subject: s}] = healthcheck.Check{Pace: pace, Cost: healthcheck.CostRequest,
					Run: func(ctx context.Context) { target.followUp(ctx, route, s) }}
			}
		}
	}
}

// hasHTTPCheck reports whether the route configures a health check that sends a request.
func (u *Upstream) hasHTTPCheck() bool { return u.config.Health != "" && u.config.Health != HealthTCP }

// followUp runs an HTTP check to confirm or clear a subject's suspected failure.
func (u *Upstream) followUp(parent context.Context, route *healthcheck.Route, s *healthcheck.Subject) {
	if !s.NeedsCheck() { // a user's request has succeeded in the meantime
		return
	}

	ctx, cancel := context.WithTimeout(parent, visitWait)
	defer cancel()
	visitor := healthcheck.Visitor{Method: http.MethodHead, Host: route.Host(s), Agent: checkAgent}
	// Use GET right away, because a HEAD that fails again would only add a second request.
	if s.Status() == healthcheck.Unhealthy {
		visitor.Method = http.MethodGet
	}
	status, err := u.visit(ctx, route, visitor)
	if parent.Err() != nil {
		return
	}
	// A different host under the route's wildcard has worked in the meantime, so the result is stale.
	if visitor.Host != route.Host(s) {
		return
	}
	if isDialError(err) && u.config.Passive && !u.health.Failing() && s.Status() == healthcheck.Suspect {
		s.Reset() // the application has since been turned off, and no user was affected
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

	switch unresponsive := u.health.Unresponsive() && !u.hasHTTPCheck(); {
	case isDialError(err), unresponsive && status == 0 && err != nil:
		u.health.Unreachable(err)
	case unresponsive && status != 0:
		u.health.Responded()
	}
}
