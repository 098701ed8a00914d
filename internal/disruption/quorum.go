package disruption

import (
	"fmt"
	"slices"
	"strings"

	"github.com/iapmesh/iapmesh/internal/health"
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

	stopping := where(where(voters, health.IsUp), o.goesDown)
	if survives || len(stopping) == 0 {
		return nil
	}

	var faults []string
	if down := where(voters, not(health.IsUp)); len(down) > 0 {
		faults = append(faults, "these control nodes are down: "+names(down))
	}
	for _, ends := range electorate.CutLinks() {
		faults = append(faults, ends[0]+" and "+ends[1]+" cannot reach each other")
	}

	text := "The mesh needs " + names(stopping) + " for its quorum"
	switch {
	case len(faults) > 0:
		text += fmt.Sprintf(" while %s. Repair that first.", strings.Join(faults, ", and "))
	case len(stopping) > 1:
		text += ". Change one control node at a time."
	case o.isErased(stopping[0]):
		text += ". Add control nodes until there are three, and then try again."
	default:
		return nil // a mesh with fewer than three voters could otherwise never restart
	}
	return []Objection{{Code: Quorum, Text: text}}
}
