package disruption

import (
	"fmt"
	"maps"
	"slices"

	"github.com/iapmesh/iapmesh/cluster/health"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// lastProxies objects if a region would have no proxy, which its routes need, or if users could connect to
// none.
func (o outage) lastProxies() (objections []Objection) {
	proxies := withRole(o.members, iapmeshv1.Role_ROLE_PROXY)
	byRegion := map[string][]node{}
	for _, n := range proxies {
		byRegion[n.Node.Region] = append(byRegion[n.Node.Region], n)
	}

	for _, region := range slices.Sorted(maps.Keys(byRegion)) {
		objections = append(objections, o.lastProxy("Region "+region, byRegion[region])...)
	}
	if len(objections) > 0 {
		return objections
	}

	public := where(proxies, func(n node) bool { return !n.Node.Private && !n.Node.Addresses.GetDialOut() })
	return o.lastProxy("Users", public)
}

// lastProxy objects if none of a group's proxies would serve. A group's only proxy may stop, because it could
// otherwise never be upgraded.
func (o outage) lastProxy(served string, group []node) []Objection {
	serving := where(group, serves)
	if len(group) < 2 || len(serving) == 0 || slices.ContainsFunc(serving, not(o.goesDown)) {
		return nil
	}

	text := fmt.Sprintf("%s would have no proxy without %s", served, names(serving))
	if draining := where(group, health.IsDraining); len(draining) > 0 {
		text += ", because these proxies are draining: " + names(draining) + ". Wait until they have restarted."
	} else if down := where(group, not(serves)); len(down) > 0 {
		text += ", because these proxies are down: " + names(down) + ". Repair them, or add another proxy first."
	} else {
		text += ". Change one proxy at a time."
	}
	return []Objection{{Code: LastProxy, Text: text}}
}

// serves reports whether a proxy accepts requests, and is not about to stop. It needs no connection to the
// leader for that.
func serves(n node) bool {
	return n.Node.State == iapmeshv1.NodeState_NODE_STATE_ACTIVE && (n.Live || n.Leader || n.CutOff) &&
		!n.Node.AuditLogEnd.GetClosed() && n.Report.GetProblem() == "" && n.Report.GetDraining() == nil
}
