package zonecheck

import (
	"cmp"

	"github.com/iapmesh/iapmesh/node/resource"
)

const defaultMaxRoutes = 100

// These quotas keep one team from exhausting the mesh's limits. They are multiplied by the zone's max_routes
// divided by 100, rounded up.
const (
	quotaBytes      = 2 << 20
	quotaHosts      = 400
	quotaUpstreams  = 400
	quotaGroupBytes = 4 << 10 // half of a session's capacity for groups
)

// usage is the quota usage of a zone's editable routes.
type usage struct{ bytes, hosts, upstreams, groupBytes int }

func usageOf(routes []resource.Document) (u usage) {
	seen := map[string]bool{}
	for _, d := range routes {
		r := d.Spec.(*resource.Route)
		u.bytes += len(d.JSON)
		u.hosts += len(r.Hosts)
		u.upstreams += len(r.Upstreams)

		for _, g := range groupsOf(r) {
			if !seen[g.name] {
				seen[g.name] = true
				u.groupBytes += len(g.name) + len(`"",`)
			}
		}
	}
	return u
}

// checkQuotas rejects growth beyond a quota. A zone that already exceeds a quota can still change or shrink.
func (c *change) checkQuotas(zone string) (found resource.Violations) {
	maxRoutes := cmp.Or(c.Config.DelegatedZones[zone].MaxRoutes, defaultMaxRoutes)
	shares := (maxRoutes + defaultMaxRoutes - 1) / defaultMaxRoutes
	check := func(what string, before, after, limit int) {
		if after > limit && after > before {
			found.Add("editors.max_routes", "the zone would have %d %s, but permits %d: remove some, or ask an "+
				"owner to raise max_routes", after, what, limit)
		}
	}

	before, after := usageOf(c.before[zone]), usageOf(c.after[zone])
	check("routes", len(c.before[zone]), len(c.after[zone]), maxRoutes)
	check("bytes of routes", before.bytes, after.bytes, shares*quotaBytes)
	check("hosts", before.hosts, after.hosts, shares*quotaHosts)
	check("upstreams", before.upstreams, after.upstreams, shares*quotaUpstreams)
	check("bytes of group names", before.groupBytes, after.groupBytes, shares*quotaGroupBytes)
	return found
}
