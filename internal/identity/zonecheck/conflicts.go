package zonecheck

import (
	"cmp"
	"fmt"
	"net/netip"
	"net/url"
	"slices"
	"strings"

	"github.com/iapmesh/iapmesh/internal/text/hostpattern"
	"github.com/iapmesh/iapmesh/node/resource"
)

// endpoint identifies an upstream server, as far as that is possible without DNS.
type endpoint struct{ region, host, port string }

// endpointUse is a route that leads to an endpoint.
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

// indexEndpoints records one route for each endpoint and zone.
func (c *change) indexEndpoints(r *resource.Route, zone string) {
	for _, u := range r.Upstreams {
		e := endpointOf(u)
		if !slices.ContainsFunc(c.endpoints[e], func(use endpointUse) bool { return use.zone == zone }) {
			c.endpoints[e] = append(c.endpoints[e], endpointUse{r.Name, zone})
		}
	}
}

// foreignRoute returns a route to an endpoint that is not among a zone's editable routes, or "".
func (c *change) foreignRoute(e endpoint, zone string) string {
	_, domain, _ := strings.Cut(e.host, ".")
	for _, region := range []string{e.region, ""} { // an upstream without a region is used in every region
		for _, host := range []string{e.host, "*." + domain} { // an SSH fleet can have a wildcard
			for _, use := range c.endpoints[endpoint{region, host, e.port}] {
				if use.zone != zone {
					return use.route
				}
			}
		}
	}
	return ""
}

// checkConflicts refuses upstreams and hosts that would bypass or hide a route which the zone's editors
// cannot change.
func (c *change) checkConflicts(r *resource.Route) (found violations) {
	// A route can keep what an owner has let it share, but cannot extend that to other paths or protocols.
	kept := c.Config.Route(r.Name)
	if kept == nil || kept.Path != r.Path || kept.UpstreamPath != r.UpstreamPath ||
		kept.TCPPort() != r.TCPPort() || !slices.Equal(kept.AllowPaths, r.AllowPaths) ||
		kept.ExactPaths != r.ExactPaths {
		kept = &resource.Route{}
	}

	for i, u := range r.Upstreams {
		same := func(old resource.Upstream) bool { return old.URL == u.URL && old.Region == u.Region }
		other := c.foreignRoute(endpointOf(u), r.Zone)
		if other != "" && !slices.ContainsFunc(kept.Upstreams, same) {
			found.add(fmt.Sprintf("upstreams[%d].url", i), "%.100q is also an upstream of Route/%s, which editors "+
				"of Zone/%s cannot change: use another address, or ask an owner", u.URL, other, r.Zone)
		}
	}

	for _, other := range c.readOnly[r.Zone] {
		// A host is also the audience of its routes' assertions.
		taken := append(slices.Clone(other.Hosts), other.Assertion.RecipientGroup)
		for _, host := range r.Hosts {
			isDefaultPage := other.AnswersItself() && !slices.Contains(other.Hosts, host)
			if hostpattern.Overlaps(taken, host) && !isDefaultPage && !slices.Contains(kept.Hosts, host) {
				found.add("hosts", "%s overlaps with a host or audience of Route/%s, which only owners can "+
					"change: use another host, or ask an owner", host, other.Name)
			}
		}
	}
	return found
}
