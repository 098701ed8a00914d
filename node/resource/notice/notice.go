// Package notice points out configuration that grants different access than it appears to, but that may be
// intentional. Unlike other warnings from apply, a notice is not a doctor finding, so it does not affect any
// exit status.
package notice

import (
	"context"
	"fmt"
	"maps"
	"net/http"
	"net/netip"
	"slices"
	"strings"
	"time"

	"github.com/iapmesh/iapmesh/internal/wire/cachecontrol"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node/resource"
	"github.com/iapmesh/iapmesh/node/resource/hostpattern"
	"github.com/iapmesh/iapmesh/node/resource/public"
	"github.com/iapmesh/iapmesh/policy"
)

// Notice is one observation about a resource.
type Notice struct {
	Resource      resource.Ref
	Cause, Remedy string
}

// String formats the notice as a warning for the apply command.
func (n Notice) String() string {
	return fmt.Sprintf("%s: %s. If this is not intended, %s", n.Resource, n.Cause, n.Remedy)
}

// All returns the notices for a configuration in a mesh with the given keyring. If ctx is canceled, the
// result is incomplete.
func All(
	ctx context.Context, config *resource.Configuration, keys *keyring.Snapshot, now time.Time,
) []Notice {
	r := review{config: config, keys: keys, now: now}
	if regions := keys.Regions(); len(regions) > 0 {
		r.region = regions[0]
	}
	return slices.Concat(r.displacedServices(), r.unusableTokens(), r.cacheOverrides(ctx),
		r.consoleCertificates())
}

type review struct {
	config *resource.Configuration
	keys   *keyring.Snapshot
	now    time.Time
	region string
}

// cacheOverrides finds the routes whose response_headers let shared caches store protected responses.
func (r *review) cacheOverrides(ctx context.Context) (notices []Notice) {
	checker := public.NewChecker(r.config)
	for _, route := range r.config.Routes {
		if ctx.Err() != nil {
			break
		}

		overrides := cachecontrol.OverridesIn(route.ResponseHeaders)
		if len(overrides) == 0 || len(route.Upstreams) == 0 || checker.Always(route) || r.isOpen(route) {
			continue
		}
		if len(r.config.ForbiddenCacheHeaders(route)) > 0 { // proxies ignore these, and a hazard reports them
			continue
		}

		cause := fmt.Sprintf("response_headers: with this %s, a CDN or other shared cache may store protected "+
			"responses and serve them to anyone", strings.Join(slices.Sorted(maps.Keys(overrides)), " and "))
		notices = append(notices, Notice{route.Ref(), cause, "remove public and s-maxage"})
	}
	return notices
}

// consoleCertificates finds the console hosts that an ACME certificate covers. This is a risk because proxies
// receive the private keys of those certificates.
func (r *review) consoleCertificates() (notices []Notice) {
	settings := r.config.Settings
	if settings == nil || settings.ACME == nil {
		return nil
	}

	for _, host := range settings.Console.Hosts {
		if hostpattern.Covers(settings.ACME.Hosts, host) {
			notices = append(notices, Notice{
				Resource: settings.Ref(),
				Cause: "acme.hosts covers the console's host " + host + ". Proxies get the certificate and its " +
					"private key, so a compromised proxy could impersonate the console",
				Remedy: "narrow acme.hosts, or move the console to a host that acme.hosts does not cover",
			})
		}
	}
	return notices
}

// isOpen reports whether anonymous clients may make any request to a route.
func (r *review) isOpen(route *resource.Route) bool {
	access := r.config.Policy.Access(r.firstRequest(route), r.reaches(route))
	return access.Always()
}

// firstRequest returns a sample anonymous request to a route. It is the starting point when searching for
// requests that the route allows.
func (r *review) firstRequest(route *resource.Route) *policy.Request {
	first := &policy.Request{Anonymous: true, Route: route.Name, Method: http.MethodGet,
		Host: route.Example(route.Hosts[0]), Path: "/" + strings.Trim(route.Path, "/"),
		SourceIP: netip.AddrFrom4([4]byte{192, 0, 2, 1}), Region: r.region, Now: r.now}
	if port := route.TCPPort(); port != "" {
		first.Method, first.Path = http.MethodConnect, resource.TunnelPrefix+port
	}
	return first
}

func (r *review) reaches(route *resource.Route) func(*policy.Request) bool {
	return func(q *policy.Request) bool {
		return r.config.Match(q.Host, q.Path) == route &&
			(q.Method == http.MethodConnect) == (route.TCPPort() != "")
	}
}
