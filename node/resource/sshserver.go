package resource

import (
	"maps"
	"slices"
	"strings"

	"github.com/iapmesh/iapmesh/internal/diag"
)

// checkOneServer returns an error if the upstreams of an SSH route may be different machines. A proxy may
// pick any upstream for any host, and the user sees the same host key for all of them.
//
// A matching host_key is not enough, because it may be a CA or the key of a cloned disk.
func (r *Route) checkOneServer() error {
	if r.Gateway() != SchemeSSH || r.IsFleet() {
		return nil
	}
	first := r.Upstreams[0]
	for i, u := range r.Upstreams {
		if u.URL != first.URL || !maps.Equal(u.hostKeySet(), first.hostKeySet()) {
			return diag.FieldError(element("upstreams", i), " has a different url or host_key from upstreams[0], so "+
				"a command meant for one server could run on the other: give each SSH server its own route and host, or "+
				"a name in server")
		}
	}
	return nil
}

// mixesUpServers reports whether an SSH route has several host names, and upstreams with no host key in
// common. Users and rules then assume that each name is one machine, but any name can reach any machine. A
// pool behind one name, or one server with several addresses, does not have this problem.
func (r *Route) mixesUpServers() bool {
	if len(r.Hosts) == 1 && !strings.HasPrefix(r.Hosts[0], "*") {
		return false
	}

	for key := range r.Upstreams[0].hostKeySet() {
		lacksKey := func(u Upstream) bool { return !u.hostKeySet()[key] }
		if !slices.ContainsFunc(r.Upstreams, lacksKey) {
			return false
		}
	}
	return true
}

func (u Upstream) hostKeySet() map[string]bool {
	set := map[string]bool{}
	keys, _ := u.HostKeys() // validate has already rejected invalid keys
	for _, key := range keys {
		set[string(key.Marshal())] = true
	}
	return set
}

// severalServers runs checkOneServer on every route of the stored configuration.
func (c *Configuration) severalServers() (warnings []RuleWarning) {
	for _, r := range c.Routes {
		if err := r.checkOneServer(); err != nil {
			warnings = append(warnings, RuleWarning{r.Ref(), err.Error()})
		}
	}
	return warnings
}
