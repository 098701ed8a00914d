package control

import (
	"bytes"
	"encoding/json"
	"maps"
	"slices"

	"github.com/iapmesh/iapmesh/internal/action"
	"github.com/iapmesh/iapmesh/node/resource"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// actionOfChanges says whether a change of the configuration provably lets nobody in. after is what results.
// Whatever is created or updated counts as a grant, but for a route whose rules only get stricter. So does
// the deletion of a policy or of a temporary group: a rule may refuse by them.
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

// onlyStricter reports whether a route has only lost items of allow and gained items of deny. Both are
// canonical JSON.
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

// hasItems reports whether a list of JSON has all items of another one. Either may be absent.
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
