package policy

import (
	"reflect"
	"slices"
)

// Recompile returns the same result as [Compile], but reuses the rules of unchanged routes from s. It does
// not modify s, and s may be nil. The items that s was compiled from must not have been modified.
func (s *Set) Recompile(src Source) (*Set, error) { return compileAfter(s, src) }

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
