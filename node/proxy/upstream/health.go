package upstream

import (
	"errors"
	"slices"
	"strings"
	"time"

	"github.com/iapmesh/iapmesh/node/proxy/healthcheck"
)

// Healthy reports whether the upstream is eligible for its share of requests. If its URL has a host name, one
// healthy address is enough.
func (u *Upstream) Healthy() bool {
	// If the upstream is a node, that node tracks the failures of the applications behind it.
	if u.IsNode() && u.connections.config.Node != "" {
		return u.connections.health.Healthy() && u.health.Available(time.Now().UnixNano())
	}
	return slices.ContainsFunc(*u.addresses.Load(), func(at *Upstream) bool { return at.health.Healthy() })
}

// Answering reports whether the upstream is Healthy and responded to its last request or health check. It
// returns false for an upstream that has never been tried.
func (u *Upstream) Answering() bool {
	if u.IsNode() && !u.connections.health.Healthy() {
		return false
	}
	return slices.ContainsFunc(*u.addresses.Load(), func(at *Upstream) bool { return at.health.Proven() })
}

// Failure describes why an upstream is ejected.
type Failure struct {
	Since time.Time
	Err   error
}

// Failure returns why the upstream is ejected, or the zero value if it is healthy. For a node, it reports
// only connection failures, because the node itself tracks failures of the applications behind it.
func (u *Upstream) Failure() Failure {
	if u.IsNode() {
		return u.connections.Failure()
	}
	if u.Healthy() {
		return Failure{}
	}
	return Failure((*u.addresses.Load())[0].health.Failure().Reportable())
}

// speaksHTTP reports whether the upstream is an application to which HTTP health checks apply.
func (u *Upstream) speaksHTTP() bool {
	return !u.opaque && u.dialer.node == nil && u.config.Health != HealthGRPC
}

// userHost returns the host that the user requested, without its port.
func userHost(forwardedHost []string) (host string, hasPort bool) {
	if len(forwardedHost) > 0 {
		host, _, hasPort = strings.Cut(forwardedHost[0], ":")
	}
	return host, hasPort
}

// suspect marks each address of the upstream as suspect for host, so that a Prober checks it.
func (u *Upstream) suspect(route *healthcheck.Route, host string) {
	if route == nil || !u.speaksHTTP() {
		return
	}
	for _, at := range *u.addresses.Load() {
		route.Subject(&at.health, host).Suspect()
	}
}

func isDialError(err error) bool { return errors.As(err, new(*DialError)) }
