package zonecheck

import (
	"cmp"
	"fmt"
	"maps"
	"net/netip"
	"net/url"
	"slices"
	"strings"

	"github.com/iapmesh/iapmesh/internal/diag"
	"github.com/iapmesh/iapmesh/internal/diag/finding"
	"github.com/iapmesh/iapmesh/node/resource"
	"github.com/iapmesh/iapmesh/node/resource/hostpattern"
)

// endpoint identifies an upstream server, as far as that is possible without DNS.
type endpoint struct{ region, host, port string }

// endpointUse records a route that forwards to an endpoint.
type endpointUse struct {
	route string
	zone  string // empty if the caller cannot edit the route
}

func endpointOf(u resource.Upstream) endpoint {
	at, err := url.Parse(u.URL)
	if err != nil {
		return endpoint{} // routes were validated
	}

	host := hostpattern.Normalize(at.Hostname())
	if address, err := netip.ParseAddr(host); err == nil {
		address = address.Unmap().WithZone("")
		host = address.String()
		if address.IsLoopback() || address.IsUnspecified() {
			host = "localhost"
		}
	} else if service, _, ok := strings.Cut(host+".", ".svc."); ok {
		host = service // in Kubernetes, web.shop and web.shop.svc are short for web.shop.svc.cluster.local
	}

	defaultPort := "80"
	if at.Scheme == "https" {
		defaultPort = "443"
	}
	return endpoint{u.Region, host, strings.TrimLeft(cmp.Or(at.Port(), defaultPort), "0")}
}

// routeIndex finds the routes with which an editable route conflicts.
type routeIndex struct {
	endpoints map[endpoint][]endpointUse   // one route for each endpoint and zone
	readOnly  map[string][]*resource.Route // by zone
}

func newRouteIndex() routeIndex {
	return routeIndex{map[endpoint][]endpointUse{}, map[string][]*resource.Route{}}
}

// add records a route. The zone is empty if the route is not editable.
func (x routeIndex) add(r *resource.Route, zone string) {
	if zone == "" {
		x.readOnly[r.Zone] = append(x.readOnly[r.Zone], r)
	}

	for _, u := range r.Upstreams {
		e := endpointOf(u)
		if !slices.ContainsFunc(x.endpoints[e], func(use endpointUse) bool { return use.zone == zone }) {
			x.endpoints[e] = append(x.endpoints[e], endpointUse{r.Name, zone})
		}
	}
}

// foreignRoute returns the name of a route that uses an endpoint but is not editable in the given zone, or ""
// if there is none.
func (x routeIndex) foreignRoute(e endpoint, zone string) string {
	_, domain, _ := strings.Cut(e.host, ".")
	for _, region := range []string{e.region, ""} { // an upstream without a region is used in every region
		for _, host := range []string{e.host, "*." + domain} { // an SSH fleet can have a wildcard
			for _, use := range x.endpoints[endpoint{region, host, e.port}] {
				if use.zone != zone {
					return use.route
				}
			}
		}
	}
	return ""
}

// hostRoute returns a read-only route in a zone that uses host as one of its hosts or as its audience, or "".
func (x routeIndex) hostRoute(host, zone string) string {
	for _, other := range x.readOnly[zone] {
		// A host is also the audience of its routes' assertions.
		taken := append(slices.Clone(other.Hosts), other.Assertion.RecipientGroup)
		isDefaultPage := other.AnswersItself() && !slices.Contains(other.Hosts, host)
		if hostpattern.Overlaps(taken, host) && !isDefaultPage {
			return other.Name
		}
	}
	return ""
}

// firstConflict returns a route that conflicts with an editable route, and a description of what they share.
// It returns empty strings if there is none.
func (x routeIndex) firstConflict(r *resource.Route) (other, shared string) {
	for _, u := range r.Upstreams {
		if name := x.foreignRoute(endpointOf(u), r.Zone); name != "" {
			return name, "the upstream " + u.URL
		}
	}
	for _, host := range r.Hosts {
		if name := x.hostRoute(host, r.Zone); name != "" {
			return name, "the host or audience " + host
		}
	}
	return "", ""
}

// checkConflicts rejects upstreams and hosts that would bypass or shadow a route that the zone's editors
// cannot change.
func (c *change) checkConflicts(r *resource.Route) (found resource.Violations) {
	// If an owner has already let this route share an upstream or a host with another route, editors may keep
	// that overlap. They cannot extend it to other paths or protocols.
	kept := c.Config.Route(r.Name)
	if kept == nil || !samePaths(kept, r) {
		kept = &resource.Route{}
	}

	for i, u := range r.Upstreams {
		if slices.ContainsFunc(kept.Upstreams, func(old resource.Upstream) bool { return sameUpstream(old, u) }) {
			continue
		}

		field, e := fmt.Sprintf("upstreams[%d].url", i), endpointOf(u)
		if other := c.index.foreignRoute(e, r.Zone); other != "" {
			found.Add(field, "%.100q is also an upstream of Route/%s, which editors of Zone/%s cannot change: "+
				"use another address, or ask an owner", u.URL, other, r.Zone)
		} else if c.nodePorts[endpoint{host: e.host, port: e.port}] {
			found.Add(field, "%.100q is a port of a mesh node: use another address, or ask an owner", u.URL)
		}
	}

	for _, host := range r.Hosts {
		if other := c.index.hostRoute(host, r.Zone); other != "" && !slices.Contains(kept.Hosts, host) {
			found.Add("hosts", "%s overlaps with a host or audience of Route/%s, which only owners can "+
				"change: use another host, or ask an owner", host, other)
		}
	}
	return found
}

func sameUpstream(a, b resource.Upstream) bool { return a.URL == b.URL && a.Region == b.Region }

func samePaths(a, b *resource.Route) bool {
	return a.Path == b.Path && a.UpstreamPath == b.UpstreamPath && a.TCPPort() == b.TCPPort() &&
		slices.Equal(a.AllowPaths, b.AllowPaths) && a.ExactPaths == b.ExactPaths
}

// conflictFindings warns about editable routes that conflict with another route, if the change affects what
// either route exposes or who can edit it.
func conflictFindings(before, after *resource.Configuration) (out finding.List) {
	all, changed := newRouteIndex(), newRouteIndex()
	compareWith := map[string]routeIndex{} // for each editable route
	for _, r := range after.Routes {
		old, zone, others := before.Route(r.Name), editableIn(after, r), changed
		all.add(r, zone)
		if old == nil || editableIn(before, old) != zone || !samePaths(old, r) ||
			!slices.Equal(old.Hosts, r.Hosts) || !slices.EqualFunc(old.Upstreams, r.Upstreams, sameUpstream) ||
			old.Assertion.RecipientGroup != r.Assertion.RecipientGroup {
			changed.add(r, zone)
			others = all
		}
		if zone != "" {
			compareWith[r.Name] = others
		}
	}

	for _, name := range slices.Sorted(maps.Keys(compareWith)) {
		r := after.Route(name)
		if other, shared := compareWith[name].firstConflict(r); other != "" {
			text := fmt.Sprintf("%s: shares %s with Route/%s, which editors of Zone/%s cannot change. They could "+
				"bypass that route's rules: separate the routes unless this is intended", r.Ref(), shared, other, r.Zone)
			out = append(out, finding.New(diag.FindingZoneBounds, text,
				diag.Route.Ref(name), diag.Route.Ref(other), diag.Resource("Zone").Ref(r.Zone)))
		}
	}
	return out
}

// editableIn returns the zone whose editors can change a route, or "".
func editableIn(c *resource.Configuration, r *resource.Route) string {
	if c.DelegatedZones[r.Zone] == nil || len(c.OwnerOnly(r)) > 0 {
		return ""
	}
	return r.Zone
}
