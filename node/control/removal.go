package control

import (
	"encoding/json"
	"slices"

	"github.com/iapmesh/iapmesh/internal/action"
	"github.com/iapmesh/iapmesh/node/resource"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// actionOfChanges says whether a change of the configuration provably lets nobody in. after is what results.
// Whatever is created or updated counts as a grant, and so does the deletion of a policy or of a temporary
// group: a rule may refuse by them.
func actionOfChanges(changes []*iapmeshv1.ResourceChange, after *resource.Configuration) action.Action {
	for _, ch := range changes {
		switch {
		case ch.Action == "unchanged":
		case ch.Action != "delete":
			return action.Apply
		case ch.Kind == "Service", ch.Kind == "IdentityProvider":
		case ch.Kind != "Route" || hostsStayServed(ch.Before, after):
			return action.Apply
		}
	}
	return action.ApplyRemoval
}

// hostsStayServed reports whether another route may get the requests of a deleted one. A wildcard
// stands for its hosts: routes that name one of them had its requests before.
func hostsStayServed(deleted []byte, after *resource.Configuration) bool {
	var route struct{ Hosts []string }
	if json.Unmarshal(deleted, &route) != nil {
		return true
	}
	return slices.ContainsFunc(route.Hosts, func(host string) bool {
		return after.HasRoute(host, func(*resource.Route) bool { return true })
	})
}
