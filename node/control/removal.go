package control

import (
	"bytes"
	"encoding/json"
	"maps"
	"slices"

	"github.com/iapmesh/iapmesh/audit/action"
	"github.com/iapmesh/iapmesh/node/resource"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// actionOfChanges returns action.ApplyRemoval if the changes provably grant no new access, and action.Apply
// otherwise. after is the resulting configuration.
//
// Every create or update is treated as a grant, except for a route whose rules only become stricter. Deleting
// a policy or a temporary group is also treated as a grant, because a rule may deny access based on it.
func actionOfChanges(changes []*iapmeshv1.ResourceChange, after *resource.Configuration) action.Action {
	for _, ch := range changes {
		switch {
		case ch.Action == "unchanged":
		case ch.Action == "update" && ch.Kind == "Route" && onlyStricter(ch.Before, ch.After):
		case ch.Action != "delete":
			return action.Apply
		case ch.Kind == "Service", ch.Kind == "IdentityProvider":
		case ch.Kind != "Route" || hostsStayServed(ch.Before, after):
			return action.Apply
		}
	}
	return action.ApplyRemoval
}

// onlyStricter reports whether the only changes to a route are removed allow rules and added deny rules. Both
// arguments are canonical JSON.
func onlyStricter(before, after []byte) bool {
	var was, is map[string]json.RawMessage
	if json.Unmarshal(before, &was) != nil || json.Unmarshal(after, &is) != nil ||
		!hasItems(was["allow"], is["allow"]) || !hasItems(is["deny"], was["deny"]) {
		return false
	}
	for _, field := range []string{"allow", "deny"} {
		delete(was, field)
		delete(is, field)
	}
	return maps.EqualFunc(was, is, func(a, b json.RawMessage) bool { return bytes.Equal(a, b) })
}

// hasItems reports whether the first JSON array contains all items of the second. Either array may be absent.
func hasItems(list, wanted json.RawMessage) bool {
	var have, want []json.RawMessage
	if len(list) > 0 && json.Unmarshal(list, &have) != nil {
		return false
	}
	if len(wanted) > 0 && json.Unmarshal(wanted, &want) != nil {
		return false
	}
	set := map[string]bool{}
	for _, item := range have {
		set[string(item)] = true
	}
	return !slices.ContainsFunc(want, func(item json.RawMessage) bool { return !set[string(item)] })
}

// hostsStayServed reports whether another route may receive the requests of a deleted route. A wildcard host
// such as *.example.com is looked up literally. A route for app.example.com does not count, because it was
// already receiving that host's requests.
func hostsStayServed(deleted []byte, after *resource.Configuration) bool {
	var route struct{ Hosts []string }
	if json.Unmarshal(deleted, &route) != nil {
		return true
	}
	return slices.ContainsFunc(route.Hosts, func(host string) bool {
		return after.HasRoute(host, func(*resource.Route) bool { return true })
	})
}
