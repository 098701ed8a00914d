package disruption

import (
	"fmt"
	"slices"
	"strings"

	"github.com/iapmesh/iapmesh/cluster/health"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// quorum objects if the remaining control nodes could not elect a leader.
func (o outage) quorum() []Objection {
	electorate := health.ElectorateOf(o.status)
	voters := withRole(o.members, iapmeshv1.Role_ROLE_CONTROL)
	survives := slices.ContainsFunc(where(voters, health.IsUp), not(o.goesDown)) // enough with etcd
	if o.status.Engine.GetName() != "etcd" {
		voters = where(voters, func(n node) bool { return n.Voter })
		survives = electorate.CanElectWithout(o.down)
	}

	// A draining voter stops anyway, but the mesh may depend on its return.
	stopping := where(voters, func(n node) bool {
		return health.IsUp(n) && o.goesDown(n) || health.IsDraining(n) && o.isErased(n)
	})
	if survives || len(stopping) == 0 {
		return nil
	}

	var faults []string
	running := func(n node) bool { return health.IsUp(n) || health.IsDraining(n) }
	if down := where(voters, not(running)); len(down) > 0 {
		faults = append(faults, "these control nodes are down: "+names(down))
	}
	for _, ends := range electorate.CutLinks() {
		faults = append(faults, ends[0]+" and "+ends[1]+" cannot reach each other")
	}

	text := "The mesh needs " + names(stopping) + " for its quorum"
	draining := where(where(voters, health.IsDraining), not(o.isErased))
	switch {
	case len(faults) > 0:
		text += fmt.Sprintf(" while %s. Repair that first.", strings.Join(faults, ", and "))
	case len(draining) > 0:
		text += " while these control nodes are draining: " + names(draining) + ". Wait until they have restarted."
	case len(stopping) > 1:
		text += ". Change one control node at a time."
	case o.isErased(stopping[0]):
		text += ". Add control nodes until there are three, and then try again."
	default:
		return nil // a mesh with fewer than three voters could otherwise never restart
	}
	return []Objection{{Code: Quorum, Text: text}}
}
