package resource

import (
	"fmt"
	"slices"
	"strings"
)

// closeHazards closes the routes' stored rules that admit the wrong callers, and records their hazards. It is
// the last step of Compile, so that proxies, previews and policy tests all make the same decisions. The
// result for a route must not depend on other routes: see shareRoutes.
func (c *Configuration) closeHazards(routes []*Route) {
	open := c.openProviders()
	for _, r := range routes {
		// The order matters: a rule that is closed to anonymous callers may still admit strangers. Closing it
		// then causes the second hazard, which must not stop the change that closes it.
		anonymous := c.closeToAnonymous(r)
		strangers := c.closeToStrangers(r, open)
		for i := range strangers {
			strangers[i].OnlyIfEdited = len(anonymous) > 0 && anonymous[0].OnlyIfEdited
		}
		c.closed = append(append(c.closed, anonymous...), strangers...)
	}
	c.closeToAdminServices()
}

// ruleNames lists policy IDs for a message about the route, as in "allow[0], the permit readers".
func (r *Route) ruleNames(ids []string) string {
	names := make([]string, len(ids))
	for i, id := range ids {
		names[i] = "the Cedar permit " + id
		if index, own := strings.CutPrefix(id, r.Name+"#"); own {
			names[i] = fmt.Sprintf("allow[%s]", index)
		}
	}
	return someOf(names)
}

func sortedSet(texts []string) []string { return slices.Compact(slices.Sorted(slices.Values(texts))) }
