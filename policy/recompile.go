package policy

import (
	"maps"
	"reflect"
	"slices"

	"github.com/cedar-policy/cedar-go/types"

	"github.com/iapmesh/iapmesh/internal/fault"
)

// Recompile returns the same result as [Compile], but reuses the rules of unchanged routes from s. It does
// not modify s, and s may be nil. The items that s was compiled from must not have been modified.
func (s *Set) Recompile(src Source) (*Set, error) { return compileAfter(s, src) }

// WithRoutes returns the set that [Compile] would return if the changed routes were added to the source of s
// or replaced their namesakes, and the removed routes were left out. The other routes are shared with s,
// including their closings. It does not modify s.
//
// WithRoutes fails if Compile would, but its error may list the problems differently.
func (s *Set) WithRoutes(changed []Route, removed []string, reach func(string) Reach) (_ *Set, err error) {
	defer recoverCompilation(&err)

	src := s.common
	src.Routes, src.Reach = changed, reach
	c := newCompiler(src)
	c.set.routes, c.set.byID, c.set.texts = maps.Clone(s.routes), maps.Clone(s.byID), s.texts
	c.set.mentions = maps.Clone(s.mentions)
	maps.Copy(c.scopes, s.wide)

	for _, name := range removed {
		c.set.dropRoute(name)
	}
	isChanged := map[types.EntityUID]bool{}
	for _, r := range changed {
		c.set.dropRoute(r.Name)
		isChanged[uid(typeRoute, r.Name)] = true
	}
	if err := c.prepare(); err != nil {
		return nil, err
	}

	for i := range changed {
		c.route(&changed[i], s)
	}
	for _, r := range s.texts {
		if isChanged[scopeEntity(r.tree.Resource)] {
			c.addRule(r)
		}
		if len(removed) > 0 { // the rule may name a removed route
			c.problems = append(c.problems, fault.List(c.linter.policy(r.tree))...)
		}
	}
	return c.finish()
}

// dropRoute removes a route and its own rules from a set that is being compiled. The route need not exist.
func (s *Set) dropRoute(name string) {
	if rt := s.routes[name]; rt != nil && rt.own.bucket != nil {
		for _, r := range rt.own.bucket.rules {
			s.unregister(r)
		}
	}
	delete(s.routes, name)
}

// keepsNames reports whether the new source still defines every name that an earlier set's items could refer
// to. Only then are the earlier items known to be valid.
func (c *compiler) keepsNames(earlier *Set) bool {
	has := func(sorted []string, name string) bool {
		_, found := slices.BinarySearch(sorted, name)
		return found
	}
	for name, who := range earlier.services {
		if !has(c.linter.names[typeService], name) ||
			slices.ContainsFunc(who.Groups, func(g string) bool { return !has(c.linter.groups, g) }) {
			return false
		}
	}
	return !slices.ContainsFunc(earlier.schedules, func(s *schedule) bool { return c.schedules[s.name] == nil })
}

// ownRules holds a route's own items, and the rules that were compiled from them.
type ownRules struct {
	file        string
	line        int
	allow, deny []Item
	fleetHosts  []string
	bucket      *bucket // sealed; nil if there are no items
}

// rulesOf returns a route's rules if s has compiled the same items at the same file location, and nil
// otherwise. s may be nil.
func (s *Set) rulesOf(r *Route) *ownRules {
	if s == nil || s.routes[r.Name] == nil {
		return nil
	}
	was := s.routes[r.Name].own
	if was.file != r.File || was.line != r.Line || !reflect.DeepEqual(was.allow, r.Allow) ||
		!reflect.DeepEqual(was.deny, r.Deny) || !slices.Equal(was.fleetHosts, r.FleetHosts) {
		return nil
	}
	return was
}
