package portal

import (
	"maps"
	"slices"
	"strings"

	"github.com/iapmesh/iapmesh/node/resource"
	"github.com/iapmesh/iapmesh/node/signin/login/internal/web"
	"github.com/iapmesh/iapmesh/policy"
)

// serverPlaceholder replaces the * of a pattern in a command.
const serverPlaceholder = "SERVER"

// fleet evaluates a route with many servers as a single application, at the first of its wildcard hosts at
// which the user can use or request a server. Unless the route itself matches the search, only servers that
// match it count.
func (h *handler) fleet(a application, asked string) application {
	if !h.acceptsSession(a) {
		return a
	}

	var best application
	for _, wildcard := range a.Hosts {
		a.Address, a.at = wildcard+":"+a.TCPPort(), web.Target{Host: a.Example(wildcard), URI: a.at.URI}
		part := strings.ToLower(asked)
		if a.contains(asked) {
			part = ""
		}

		rules := h.rulesOf(a)
		a.Access = h.logins(a, h.serverClasses(a, wildcard, part, rules), rules)
		if a.usable() {
			return a
		}
		if len(best.Access) == 0 {
			best = a
		}
	}
	return best
}

// serverClasses returns the classes of a fleet's servers below a wildcard host whose names contain part.
func (h *handler) serverClasses(
	a application, wildcard, part string, rules []*policy.Slice,
) (classes []serverClass) {
	config := h.View.Config
	if !a.ListsServers() {
		mentioned := policy.MentionedServers(wildcard, rules...)
		for _, name := range slices.Sorted(maps.Keys(mentioned)) {
			if strings.Contains(name, part) {
				classes = append(classes, serverClass{mentioned[name], []string{name}})
			}
		}
		return classes
	}

	// The server's region takes part in the decision, and another route may have taken over a server's host.
	byRegion := map[string][]string{}
	for _, host := range config.HostsOf(a.Route) {
		name := policy.ServerOf(host)
		if host[len(name):] == wildcard[1:] && strings.Contains(name, part) &&
			config.Match(host, a.at.URI) == a.Route {
			server, _ := config.Server(a.Route, host)
			byRegion[server.Region] = append(byRegion[server.Region], host)
		}
	}

	for _, inRegion := range byRegion {
		for _, hosts := range policy.HostClasses(inRegion, rules...) {
			class := serverClass{host: hosts[0]}
			for _, host := range hosts {
				class.names = append(class.names, policy.ServerOf(host))
			}
			classes = append(classes, class)
		}
	}
	return classes
}

// sortServers sorts servers, with names before patterns. The pattern for all servers replaces the others,
// which might otherwise repeat what a rule says about hosts that are not the user's.
func sortServers(servers []string) []string {
	if slices.Contains(servers, resource.AnyServer) {
		return []string{resource.AnyServer}
	}

	slices.Sort(servers)
	var names, patterns []string
	for _, server := range servers {
		if isPattern(server) {
			patterns = append(patterns, server)
		} else {
			names = append(names, server)
		}
	}
	return append(names, patterns...)
}

func isPattern(server string) bool { return strings.Contains(server, "*") }
