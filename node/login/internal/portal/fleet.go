package portal

import (
	"slices"
	"strings"

	"github.com/iapmesh/iapmesh/node/internal/config/routetext"
	"github.com/iapmesh/iapmesh/node/login/internal/web"
	"github.com/iapmesh/iapmesh/node/resource"
	"github.com/iapmesh/iapmesh/node/session"
	"github.com/iapmesh/iapmesh/policy"
)

// maxServers is the maximum number of a fleet's servers listed on its tile. Users can search for the rest.
const maxServers = 12

// fleet returns a route with many servers as a single application. It returns false if the user may not
// access any server that matches the search.
func (h *handler) fleet(r *resource.Route, s *session.Session, token, asked string) (application, bool) {
	port := r.TCPPort()
	a := application{Route: r, Address: r.Hosts[0] + ":" + port,
		at: web.Target{Host: r.Example(r.Hosts[0]), URI: resource.TunnelPrefix + port}}
	request := h.requestOf(a, s)
	request.Path = a.at.URI
	r.Address(&request)
	opens := func(host string) bool {
		request.Host = host
		return h.allows(a, request)
	}

	hosts := h.View.Config.HostsOf(r)
	kinds := policy.DistinctHosts(hosts, h.View.Config.Policy.Slice(&request))
	if !slices.ContainsFunc(kinds, opens) {
		return a, false
	}

	a.at.Host = request.Host
	if !h.mayOpen(a, s, token) {
		return a, false
	}

	fits := a.contains(asked)
	for i := 0; i < len(hosts) && r.ListsServers() && !a.moreServers; i++ {
		name := policy.ServerOf(hosts[i])
		if !fits && !strings.Contains(name, strings.ToLower(asked)) || slices.Contains(a.servers, name) ||
			!opens(hosts[i]) {
			continue
		}
		a.moreServers = len(a.servers) == maxServers
		if !a.moreServers {
			a.servers = append(a.servers, name)
		}
	}
	return a, fits || len(a.servers) > 0
}

// fleetConnection returns the connection instructions for a fleet, including the user's servers.
func (a application) fleetConnection() *routetext.Connection {
	c := routetext.Connect(a.Route, a.Hosts[0])
	if len(a.servers) > 0 {
		c.Then += ". Your servers: " + strings.Join(a.servers, ", ")
	}
	if a.moreServers {
		c.Then += ". Search for more."
	}
	return c
}
