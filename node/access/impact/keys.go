package impact

import (
	"cmp"
	"fmt"
	"maps"
	"slices"
	"strings"

	"github.com/iapmesh/iapmesh/internal/diag"
	"github.com/iapmesh/iapmesh/internal/diag/finding"
	"github.com/iapmesh/iapmesh/internal/text/phrase"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node/resource"
)

// StrandedKeys finds the keys whose Service is deleted, and the keys and proxies whose route selector stops
// matching a route.
func (c Change) StrandedKeys() (out finding.List) {
	byService, bySelector := c.holders()
	for _, name := range slices.Sorted(maps.Keys(byService)) {
		names, objects := describe(byService[name])
		text := "without this Service, its keys stop working: " + names + ". Keys do not follow a rename: " +
			"issue new keys if they are still needed, and revoke these"
		out = append(out, newFinding(diag.FindingKeyStranded, c.Before.Services[name].Ref(), text, objects...))
	}
	if len(bySelector) == 0 {
		return out
	}

	moves := c.moves()
	for _, selector := range slices.Sorted(maps.Keys(bySelector)) {
		var routes, losses []string
		remedy := "Revoke the keys and remove the nodes that are no longer needed"
		for _, m := range c.lostBy(selector, moves) {
			routes, losses = append(routes, m.from.Name), append(losses, m.String())
			if m.to != nil {
				remedy = "To avoid failing requests, keep a matching name or tag, or first switch to keys with " +
					"a wider selector"
			}
		}
		if len(routes) == 0 {
			continue
		}

		names, objects := describe(bySelector[selector])
		text := fmt.Sprintf("the route selector %q no longer covers %s. This affects %s. %s", selector,
			phrase.Some(losses, namesShown), names, remedy)
		out = append(out, newFinding(diag.FindingKeyStranded, c.Before.Route(routes[0]).Ref(), text,
			append(objects, diag.Route.Refs(slices.Compact(routes)[1:]...)...)...))
	}
	return out
}

// holder is a key or node that is affected by a change.
type holder struct{ name, object string }

func describe(holders []holder) (text string, objects []string) {
	slices.SortFunc(holders, func(a, b holder) int { return cmp.Compare(a.name, b.name) })

	var names []string
	for _, h := range holders {
		names, objects = append(names, h.name), append(objects, h.object)
	}
	return phrase.Some(names, namesShown), objects
}

// holders groups provisioning keys and proxies by what they depend on. byService maps each deleted Service
// to its keys. bySelector maps each route selector to the proxies and keys that use it, excluding the keys
// in byService.
func (c Change) holders() (byService, bySelector map[string][]holder) {
	byService, bySelector = map[string][]holder{}, map[string][]holder{}
	hasNodes := map[string]bool{}
	for _, n := range c.Keyring.Nodes {
		if n.RouteSelector != "" && n.HasRole(keyring.RoleProxy) && !n.State.Final() {
			hasNodes[n.BoundKey] = true
			bySelector[n.RouteSelector] = append(bySelector[n.RouteSelector],
				holder{"node " + n.Name, diag.Node.Ref(n.ID)})
		}
	}

	for _, k := range c.Keyring.Keys {
		if !hasNodes[k.ID] && !c.isUsable(k) {
			continue
		}

		h := holder{"key " + k.Name + " (" + k.ID + ")", diag.Key.Ref(k.ID)}
		switch {
		case k.Service != "" && c.After.Services[k.Service] == nil:
			byService[k.Service] = append(byService[k.Service], h)
		case k.RouteSelector != "":
			bySelector[k.RouteSelector] = append(bySelector[k.RouteSelector], h)
		}
	}
	return byService, bySelector
}

// isUsable reports whether a service or a new proxy can use a key, now or once it is approved or resumed.
func (c Change) isUsable(k *keyring.Key) bool {
	switch k.State {
	case keyring.KeyActive, keyring.KeyPending, keyring.KeySuspended, keyring.KeyRetiring:
		return c.Now.Before(k.CountsUntil()) &&
			(c.Before.Services[k.Service] != nil || slices.Contains(k.Grants, keyring.RoleProxy))
	}
	return false
}

// move records that requests for one route now go to another. to is nil if the route is simply deleted.
type move struct{ from, to *resource.Route }

func (m move) String() string {
	switch {
	case m.to == nil:
		return m.from.Name + " (deleted)"
	case m.to.Name == m.from.Name:
		return m.from.Name + " (tags changed)"
	}
	return "the requests that move from " + m.from.Name + " to " + m.to.Name
}

// moves matches old and new versions of the edited routes by name and by address, because a rename appears as
// a deletion plus a creation. The result is sorted by the old route's name.
func (c Change) moves() []move {
	found, replaced := map[move]bool{}, map[*resource.Route]bool{}
	for _, r := range slices.Concat(c.Before.Routes, c.After.Routes) {
		if !c.edits(r) {
			continue
		}

		path := "/" + strings.Trim(r.Path, "/")
		if port := r.TCPPort(); port != "" {
			path = resource.TunnelPrefix + port
		}
		for _, host := range r.Hosts {
			m := move{c.Before.Match(r.Example(host), path), c.After.Match(r.Example(host), path)}
			if m.from != nil && m.to != nil && c.edits(m.to) {
				found[m], replaced[m.from] = true, true
			}
		}
	}

	for _, r := range c.Before.Routes {
		if next := c.After.Route(r.Name); c.edits(r) && (next != nil || !replaced[r]) {
			found[move{r, next}] = true
		}
	}
	return slices.SortedFunc(maps.Keys(found), func(a, b move) int {
		return cmp.Or(cmp.Compare(a.from.Name, b.from.Name), cmp.Compare(a.String(), b.String()))
	})
}

// lostBy returns the moves that take a route out of a selector's scope. Deleting one of several routes that
// match a prefix or tag is routine, and is not included.
func (c Change) lostBy(selector string, moves []move) (lost []move) {
	covers := func(r *resource.Route) bool { return r != nil && r.Selected(selector) }
	for _, m := range moves {
		if covers(m.from) && !covers(m.to) {
			lost = append(lost, m)
		}
	}
	if len(lost) == 0 || !slices.ContainsFunc(c.After.Routes, covers) {
		return lost
	}

	terms := strings.Split(selector, ",")
	return slices.DeleteFunc(lost,
		func(m move) bool { return m.to == nil && !slices.Contains(terms, m.from.Name) })
}
