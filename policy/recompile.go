package policy

import (
	"reflect"
	"slices"
)

// Recompile is [Compile] for a source that is like the one of s, and gives the same result. It takes the
// rules of unchanged routes from s, which stays as it is. s may be nil. Nobody may have changed the items
// that s was compiled from.
func (s *Set) Recompile(src Source) (*Set, error) { return compileAfter(s, src) }

// keepsNames reports whether the new source has all that the items of an earlier set could name. Only then
// are these items still valid.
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

// ownRules are the items of a route, and the rules that were made of them.
type ownRules struct {
	file        string
	line        int
	allow, deny []Item
	fleetHosts  []string
	bucket      *bucket // sealed; nil without items
}

// rulesOf returns the rules of a route if s has compiled the same items from the same place, and otherwise
// nil. s may be nil.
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
