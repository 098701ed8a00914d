package resource

import (
	"fmt"
	"net/url"
	"slices"
	"strings"

	"github.com/iapmesh/iapmesh/internal/text/names"
	"github.com/iapmesh/iapmesh/policy"
)

// A fleet is a route with many SSH servers. Its hosts are wildcards, and the label that matches the * is the
// server's name. Its upstreams either list the servers or consist of a single template.

// AnyServer, used as Upstream.Server, makes the upstream a template. The server name that the user typed
// replaces the * in the URL, and the server must present a certificate for the resulting host name.
const AnyServer = "*"

// NoSuchServer is the reason given for denying a request to a server that a fleet does not have.
const NoSuchServer = "refused: " + noSuchServer

const noSuchServer = "the route has no such server"

// IsFleet reports whether the route is a fleet of SSH servers.
func (r *Route) IsFleet() bool { return len(r.Upstreams) > 0 && r.Upstreams[0].Server != "" }

// ListsServers reports whether the route is a fleet without a template.
func (r *Route) ListsServers() bool { return r.IsFleet() && r.Upstreams[0].Server != AnyServer }

// Example returns host with an example name substituted for its wildcard.
func (r *Route) Example(host string) string {
	name := "any"
	if r.ListsServers() {
		name = r.Upstreams[0].Server
	}
	return strings.Replace(host, "*", name, 1)
}

// fleet indexes the servers of a route that lists them.
type fleet struct {
	byName map[string]*Upstream
	hosts  []string // sorted
}

func newFleet(r *Route) *fleet {
	f := &fleet{byName: make(map[string]*Upstream, len(r.Upstreams))}
	for i, u := range r.Upstreams {
		f.byName[u.Server] = &r.Upstreams[i]
		for _, host := range r.Hosts {
			f.hosts = append(f.hosts, u.Server+strings.TrimPrefix(host, "*"))
		}
	}
	slices.Sort(f.hosts)
	return f
}

// Server returns a fleet's upstream for host, or false if the fleet has no such server. For a template, the
// server's name is substituted into the URL.
func (c *Configuration) Server(r *Route, host string) (Upstream, bool) {
	name := policy.ServerOf(host)
	if f := c.fleets[r.Name]; f != nil && f.byName[name] != nil {
		return *f.byName[name], true
	}
	if !r.IsFleet() || r.ListsServers() || !policy.IsServerName(name) {
		return Upstream{}, false
	}
	u := r.Upstreams[0]
	u.URL = strings.Replace(u.URL, "*", name, 1)
	return u, true
}

// HostsOf returns the hosts of a route or, if the route lists its servers, the hosts of all those servers.
// The result is sorted for a fleet. The caller must not modify it.
func (c *Configuration) HostsOf(r *Route) []string {
	switch {
	case r.ListsServers():
		return c.fleets[r.Name].hosts
	case r.IsFleet():
		return slices.Sorted(slices.Values(r.Hosts))
	}
	return r.Hosts
}

// upstreamsAt returns the upstreams of r that can receive a request for host.
func (c *Configuration) upstreamsAt(r *Route, host string) []Upstream {
	if !r.IsFleet() {
		return r.Upstreams
	}
	if u, ok := c.Server(r, host); ok {
		return []Upstream{u}
	}
	return nil
}

// lacksServer reports whether the route is a fleet, and the host names none of its servers.
func (c *Configuration) lacksServer(r *Route, host string) bool {
	return r.IsFleet() && len(c.upstreamsAt(r, host)) == 0
}

// fleetHosts returns the value for policy.Route.FleetHosts.
func (r *Route) fleetHosts() []string {
	if !r.IsFleet() {
		return nil
	}
	return r.Hosts
}

func (r *Route) validateFleet(p *problems) {
	if !slices.ContainsFunc(r.Upstreams, func(u Upstream) bool { return u.Server != "" }) {
		return
	}
	if r.Gateway() != SchemeSSH {
		p.at("upstreams", ": server is only for ssh://")
		return
	}

	for _, host := range r.Hosts {
		if !strings.HasPrefix(host, "*.") {
			p.at("hosts", ": %.80q: the upstreams set server, so the host needs a wildcard that stands for the "+
				"server name, such as *.ssh.example.com", host)
		}
	}
	if r.Health != "" {
		p.at("health",
			": cannot be used with server, because proxies do not run health checks on a fleet's servers")
	}

	named, machines := map[string]int{}, map[string]int{}
	for i, u := range r.Upstreams {
		if u.Weight != 0 {
			p.at(upstreamField(i, "weight"), ": cannot be used with server")
		}
		if u.Server == AnyServer {
			r.validateTemplate(p, i)
			continue
		}
		if !policy.IsServerName(u.Server) {
			p.at(upstreamField(i, "server"), " %+.80q: must be a name of lower-case letters, digits and hyphens, "+
				"such as web-1. Set server on all upstreams or on none", u.Server)
		} else if other, taken := named[u.Server]; taken {
			p.at(upstreamField(i, "server"), " %q: upstreams[%d] already has this name", u.Server, other)
		}
		named[u.Server] = i
		if strings.Contains(u.URL, "*") {
			p.at(upstreamField(i, "url"), ` %.200q: a template needs server: "*"`, u.URL)
		}
		address := strings.ToLower(strings.TrimSuffix(u.URL, "/"))
		for _, same := range []string{address + " in " + u.Region, address + " with " + u.HostKey} {
			if other, taken := machines[same]; taken {
				p.at(upstreamField(i, "url"), " %.200q: duplicates upstreams[%d]. If a server had two names, users "+
					"could bypass the rules for one by using the other", u.URL, other)
				break
			}
			machines[same] = i
		}
	}
}

func (r *Route) validateTemplate(p *problems, i int) {
	if len(r.Upstreams) > 1 {
		p.at(upstreamField(i, "server"), ": with \"*\", the route cannot have other upstreams")
	}
	at, err := url.Parse(r.Upstreams[i].URL)
	if err != nil {
		return // reported by validateUpstreams
	}
	host := at.Hostname()
	top := host[strings.LastIndex(host, ".")+1:]
	// Reject a host that ends with a number. It would be an IP address, and the user could choose part of that
	// address through the server name.
	if !strings.HasPrefix(host, "*.") || validHost(host) != nil || top < "a" {
		p.at(upstreamField(i, "url"), ` %.200q: with server: "*", it must be a domain in lower case that begins `+
			"with *., such as ssh://*.prod.internal:22", r.Upstreams[i].URL)
	}
}

// unknownServers warns about server names in allow rules that match no listed server. Unknown names in deny
// rules are reported as typos instead.
func (c *Configuration) unknownServers() (warnings []RuleWarning) {
	for _, r := range c.Routes {
		for _, text := range r.unknownServers() {
			warnings = append(warnings, RuleWarning{r.Ref(), text})
		}
	}
	return warnings
}

func (r *Route) unknownServers() (texts []string) {
	if !r.ListsServers() {
		return nil
	}
	known := make([]string, len(r.Upstreams))
	for i, u := range r.Upstreams {
		known[i] = u.Server
	}
	slices.Sort(known)
	for i, item := range r.Allow {
		for _, name := range item.Servers {
			if !fitsOne(name, known) && len(texts) < maxSlips {
				texts = append(texts, fmt.Sprintf("allow[%d]: server %q: %s%s", i, name, noSuchServer,
					names.Suggest(name, known)))
			}
		}
	}
	return texts
}
