package access

import (
	"slices"
	"strings"

	"github.com/iapmesh/iapmesh/node/resource"
	"github.com/iapmesh/iapmesh/node/resource/skew"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// neutralFields lists the route fields that cannot affect an access decision. A new field is assumed to
// affect decisions until it is listed here.
const neutralFields = "title description for contact icon response_headers timeout body_timeout " +
	"connect_timeout idle_timeout rate affinity health"

// withoutNeutral removes the routes whose change cannot alter any decision, such as a new title or timeout.
// Such a change needs no comparison, and therefore no users.
func (c *comparison) withoutNeutral(
	changed []resource.Ref, changes []*iapmeshv1.ResourceChange, gaps skew.Gaps,
) []resource.Ref {
	if len(gaps) > 0 { // a route that is too new for this version is only a placeholder here
		return changed
	}

	neutral := map[resource.Ref]bool{}
	for _, ch := range changes {
		if ch.Kind == "Route" && ch.Action != "unchanged" {
			neutral[resource.Ref{Kind: ch.Kind, Name: ch.Name}] = c.isNeutral(ch)
		}
	}
	return slices.DeleteFunc(slices.Clone(changed), func(ref resource.Ref) bool { return neutral[ref] })
}

func (c *comparison) isNeutral(ch *iapmeshv1.ResourceChange) bool {
	before, after := c.before.config.Route(ch.Name), c.after.config.Route(ch.Name)
	if before == nil || after == nil {
		return false
	}
	fields, err := changedFields(ch.Before, ch.After)
	if err != nil || len(fields) == 0 { // if no field differs, the change is in a redacted part
		return false
	}

	return !slices.ContainsFunc(fields, func(field string) bool {
		if field == "upstreams" {
			return c.upstreamsMatter(before, after)
		}
		return !slices.Contains(strings.Fields(neutralFields), topField(field))
	})
}

// upstreamsMatter reports whether a route's new upstreams can alter a decision. Decisions depend on the
// protocol, the TCP port, the regions and a fleet's servers. They also depend on whether two routes of one
// host share an upstream; see resource.Configuration.PageOf.
func (c *comparison) upstreamsMatter(before, after *resource.Route) bool {
	regions := func(r *resource.Route) (all []string) {
		for _, u := range r.Upstreams {
			all = append(all, u.Region)
		}
		return slices.Compact(all)
	}
	if before.Gateway() != after.Gateway() || before.TCPPort() != after.TCPPort() ||
		before.IsFleet() || after.IsFleet() || !slices.Equal(regions(before), regions(after)) {
		return true
	}

	isOther := func(r *resource.Route) bool { return r.Name != after.Name }
	return slices.ContainsFunc(after.Hosts, func(host string) bool {
		return strings.HasPrefix(host, "*") || c.before.config.HasRoute(host, isOther) ||
			c.after.config.HasRoute(host, isOther)
	})
}
