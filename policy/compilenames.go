package policy

import (
	"slices"
	"unicode/utf8"

	"github.com/cedar-policy/cedar-go/types"

	"github.com/iapmesh/iapmesh/internal/diag"
	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/internal/identity"
)

// names validates everything that policies can refer to, such as schedules, regions, zones and routes, and
// creates the entities.
func (c *compiler) names() {
	for _, in := range c.src.Schedules {
		s, err := compileSchedule(in)
		c.problems = append(c.problems, fault.List(err)...)
		if _, duplicate := c.schedules[in.Name]; duplicate {
			c.bad("schedule "+in.Name, "the name is already in use")
		}
		c.schedules[in.Name] = s
		c.set.schedules = append(c.set.schedules, s)
	}

	for _, r := range c.src.Regions {
		if err := checkName(r); err != nil {
			c.bad("region", "%v", err)
		}
		if c.set.regions == nil {
			c.set.regions = map[string]bool{}
		}
		c.set.regions[r] = true
	}

	policies := map[string]bool{}
	for _, p := range c.src.Policies {
		if err := checkName(p.Name); err != nil {
			c.bad(locate("policy", p.File, p.Line, 0), "name: %v", err)
		} else if policies[p.Name] {
			c.bad(locate("policy "+p.Name, p.File, p.Line, 0), "the name is already in use")
		}
		policies[p.Name] = true
	}

	for _, s := range c.src.Services {
		if _, duplicate := c.set.services[s.Name]; duplicate {
			c.bad("service "+s.Name, "the name is already in use")
		}
		who := identity.Service(s.Name, s.Groups)
		if err := who.Validate(); err != nil {
			c.bad("service "+s.Name, "%v", err)
		}
		c.set.services[s.Name] = who
	}

	c.zoneEntities()
	c.routeEntities()
}

// serviceGroups returns the sorted groups that any service belongs to.
func (c *compiler) serviceGroups() []string {
	var groups []string
	for _, who := range c.set.services {
		groups = append(groups, who.Groups...)
	}
	return sorted(groups)
}

func (c *compiler) zoneEntities() {
	parents := map[string][]string{}
	for _, z := range c.src.Zones {
		place := locate("zone "+z.Name, z.File, z.Line, 0)
		if err := checkName(z.Name); err != nil {
			c.bad(place, "name: %v", err)
		}
		if _, duplicate := parents[z.Name]; duplicate {
			c.bad(place, "the name is already in use")
		}
		parents[z.Name] = z.Parents
	}

	for _, z := range c.src.Zones {
		place := locate("zone "+z.Name, z.File, z.Line, 0)
		for _, p := range z.Parents {
			if _, ok := parents[p]; !ok {
				c.bad(place, "parent: %w", fault.About(noSuch("zone", p, sortedKeys(parents)),
					diag.Resource("Zone").Ref(z.Name)))
			}
		}

		above := zonesAbove(z.Parents, parents)
		if slices.Contains(above, z.Name) {
			c.bad(place, "is its own parent")
		}
		c.set.zones[z.Name] = types.Entity{UID: uid(typeZone, z.Name), Parents: zoneSet(above)}
	}
}

func (c *compiler) routeEntities() {
	parents := map[string][]string{}
	for _, z := range c.src.Zones {
		parents[z.Name] = z.Parents
	}

	for _, r := range c.src.Routes {
		place := locate("route "+r.Name, r.File, r.Line, 0)
		if err := checkName(r.Name); err != nil {
			c.bad(place, "name: %v", err)
		}
		if _, duplicate := c.set.routes[r.Name]; duplicate {
			c.bad(place, "the name is already in use")
		}

		e := types.Entity{UID: uid(typeRoute, r.Name)}
		if r.Zone != "" {
			if _, ok := parents[r.Zone]; !ok {
				c.bad(place, "%w", fault.About(noSuch("zone", r.Zone, sortedKeys(parents)), diag.Route.Ref(r.Name)))
			}
			e.Parents = zoneSet(zonesAbove([]string{r.Zone}, parents))
		}

		regions := make([]types.Value, 0, len(r.Regions))
		for _, region := range r.Regions {
			if c.set.regions != nil && !c.set.regions[region] {
				c.bad(place, "%w", noSuch("region", region, sortedKeys(c.set.regions)))
			}
			regions = append(regions, uid(typeRegion, region))
		}
		e.Attributes = types.NewRecord(types.RecordMap{"sensitivity": types.Long(r.Sensitivity),
			"regions": types.NewSet(regions...)})

		tags := types.RecordMap{}
		for k, v := range r.Tags {
			if !utf8.ValidString(k) || !utf8.ValidString(v) { // different invalid strings could have the same digest
				c.bad(place, "tag %.60q: it is not valid UTF-8", k)
			}
			tags[types.String(k)] = types.String(v)
		}
		e.Tags = types.NewRecord(tags)

		c.set.routes[r.Name] = &route{entity: e, exact: r.ExactPaths, operations: r.Operations,
			endpoints: endpointsOf(r.Endpoint, r.ConventionalEndpoints)}
		c.set.compiled = append(c.set.compiled, r.Name)
	}
}

// zonesAbove lists the start zones and all of their ancestors, without duplicates. It tolerates cycles.
func zonesAbove(start []string, parents map[string][]string) []string {
	var out []string
	todo := slices.Clone(start)
	for len(todo) > 0 {
		z := todo[0]
		todo = todo[1:]
		if !slices.Contains(out, z) {
			out = append(out, z)
			todo = append(todo, parents[z]...)
		}
	}
	return out
}

func zoneSet(names []string) types.EntityUIDSet {
	ids := make([]types.EntityUID, len(names))
	for i, n := range names {
		ids[i] = uid(typeZone, n)
	}
	return types.NewEntityUIDSet(ids...)
}
