package control

import (
	"cmp"
	"fmt"
	"net"
	"net/url"
	"slices"
	"strings"

	"github.com/iapmesh/iapmesh/internal/diag"
	"github.com/iapmesh/iapmesh/internal/diag/finding"
	"github.com/iapmesh/iapmesh/internal/wire/localhost"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node/resource"
	"github.com/iapmesh/iapmesh/node/state"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// maxLoopSearch limits the number of routes that are followed from one upstream.
const maxLoopSearch = 32

// loopWarnings warns about changed routes whose upstreams appear to lead back to them through the mesh.
// Unchanged routes are skipped, because such a route can work with split-horizon DNS, and proxies report the
// loops that actually occur.
func loopWarnings(
	v *state.View, next *resource.Configuration, changes []*iapmeshv1.ResourceChange,
) (out finding.List) {
	finder := newLoopFinder(v, next)
	for _, change := range changes {
		route := next.Route(change.Name)
		if change.Kind != "Route" || change.Action == "unchanged" || route == nil {
			continue
		}

		for _, u := range route.Upstreams {
			if names := finder.pathTo(route, finder.nextRoute(route, u), map[string]bool{}); names != nil {
				text := fmt.Sprintf("Route/%s: upstream %s looks like an address of the mesh itself. If it "+
					"points to a proxy, it creates a forwarding loop (%s -> %s): use the "+
					"application's own address", route.Name, u.URL, route.Name, strings.Join(names, " -> "))
				out = append(out, finding.New(diag.FindingForwardingLoop, text, diag.Route.Ref(route.Name)))
				break
			}
		}
	}
	return out
}

// loopFinder follows upstreams through the mesh without resolving DNS names.
type loopFinder struct {
	config    *resource.Configuration
	regions   []string
	addresses map[string]bool // host:port of the proxies' HTTPS listeners
	ports     map[string]bool // the ports in addresses
}

func newLoopFinder(v *state.View, config *resource.Configuration) loopFinder {
	f := loopFinder{config, v.Keyring.Regions(), map[string]bool{}, map[string]bool{}}
	for _, n := range v.Keyring.Nodes {
		_, port, err := net.SplitHostPort(n.Addresses.Proxy)
		if err == nil && n.Trusted() && n.HasRole(keyring.RoleProxy) {
			f.addresses[strings.ToLower(n.Addresses.Proxy)], f.ports[port] = true, true
		}
	}
	return f
}

// pathTo returns the names of the routes on a path to target, or nil if there is no path.
func (f loopFinder) pathTo(target, from *resource.Route, seen map[string]bool) []string {
	if from == target {
		return []string{target.Name}
	}
	if from == nil || seen[from.Name] || len(seen) == maxLoopSearch {
		return nil
	}

	seen[from.Name] = true
	for _, u := range from.Upstreams {
		if names := f.pathTo(target, f.nextRoute(from, u), seen); names != nil {
			return slices.Insert(names, 0, from.Name)
		}
	}
	return nil
}

// nextRoute returns the route that would receive the requests that route forwards to u, or nil if u is
// outside the mesh.
func (f loopFinder) nextRoute(route *resource.Route, u resource.Upstream) *resource.Route {
	at, err := url.Parse(strings.ToLower(u.URL))
	if err != nil || at.Scheme != "https" {
		return nil
	}
	host := strings.TrimSuffix(at.Hostname(), ".")
	if !f.isMesh(host, cmp.Or(at.Port(), "443")) {
		return nil
	}

	// The Host header selects the route, not the upstream's address.
	if route.Host != resource.HostOfUpstream {
		header := cmp.Or(route.Host, strings.Replace(route.Hosts[0], "*", "any", 1))
		host = (&url.URL{Host: header}).Hostname()
	}
	return f.config.Match(host, cmp.Or(route.UpstreamPath, route.Path, "/"))
}

func (f loopFinder) isMesh(host, port string) bool {
	switch {
	case f.addresses[net.JoinHostPort(host, port)]:
		return true
	case localhost.Is(host):
		return f.ports[port]
	}

	served := f.config.HasRoute(host, func(*resource.Route) bool { return true }) ||
		f.config.Settings != nil && f.config.Settings.ForSignIn(host)
	return served && (f.ports[port] || port == "443") // a load balancer may map the port
}
