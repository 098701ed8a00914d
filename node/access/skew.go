package access

import (
	"slices"

	"github.com/iapmesh/iapmesh/node/resource"
	"github.com/iapmesh/iapmesh/node/resource/skew"
)

// hostsOf returns the hosts of a route, before and after the change.
func (c *comparison) hostsOf(name string) (hosts []string) {
	for _, a := range c.both() {
		if route := a.config.Route(name); route != nil {
			hosts = append(hosts, route.Hosts...)
		}
	}
	return hosts
}

// withoutHidden removes the routes that cannot be compared because a resource that is too new for this
// version hides their rules.
func (c *comparison) withoutHidden(routes []string, gaps skew.Gaps) []string {
	return slices.DeleteFunc(slices.Clone(routes),
		func(name string) bool { return gaps.Hide(c.hostsOf(name)...) })
}

// noteGaps adds notes about the resources that this version cannot evaluate (gaps). If a gap can affect the
// change, the result is marked as not proven, and the gains and losses that depend on the gap become unclear.
func (c *comparison) noteGaps(gaps skew.Gaps, changed []resource.Ref, affected []string) {
	for _, text := range gaps.Texts() {
		c.note("Not evaluated: %s. %s", text, skew.Advice)
	}

	c.gaps = gaps
	if !slices.ContainsFunc(changed, func(ref resource.Ref) bool { return ref.Kind != "Route" }) {
		var hosts []string
		for _, name := range affected {
			hosts = append(hosts, c.hostsOf(name)...)
		}
		c.gaps = gaps.Affecting(hosts...)
	}
	c.out.Unjudged = append(c.out.Unjudged, c.gaps.Names()...)

	for key, e := range c.effects {
		switch hosts := c.hostsOf(e.Route); {
		case gaps.Hide(hosts...):
			delete(c.effects, key)
		case len(gaps.Affecting(hosts...)) > 0:
			e.direction = unclear
		}
	}
}
