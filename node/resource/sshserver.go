package resource

import (
	"maps"

	"github.com/iapmesh/iapmesh/internal/fault"
)

// checkOneServer refuses a route with ssh:// whose upstreams may be different machines. A proxy takes any
// upstream for any host, and the user sees the same host key for all.
//
// An equal host_key alone proves nothing: it may be a CA, or the key of a cloned disk.
func (r *Route) checkOneServer() error {
	if r.Gateway() != SchemeSSH || r.IsFleet() {
		return nil
	}
	first := r.Upstreams[0]
	for i, u := range r.Upstreams {
		if u.URL != first.URL || !maps.Equal(u.hostKeySet(), first.hostKeySet()) {
			return fault.New(fault.Invalid, "upstreams[%d] has another url or host_key than upstreams[0], so a "+
				"command for one server can run on the other: give each SSH server a route with a host of its own, or "+
				"a name in server", i)
		}
	}
	return nil
}

func (u Upstream) hostKeySet() map[string]bool {
	set := map[string]bool{}
	keys, _ := u.HostKeys() // validate has refused the error
	for _, key := range keys {
		set[string(key.Marshal())] = true
	}
	return set
}

// severalServers is checkOneServer for what is stored.
func (c *Configuration) severalServers() (warnings []RuleWarning) {
	for _, r := range c.Routes {
		if err := r.checkOneServer(); err != nil {
			warnings = append(warnings, RuleWarning{r.Ref(), err.Error()})
		}
	}
	return warnings
}
