package policy

import (
	"slices"
	"strings"
)

// Opening is a human-readable description of a policy that names a group. It is shown to the person who
// approves a membership.
type Opening struct {
	Forbid bool // true if the policy is a forbid that depends on the group
	// Accounts and Tools are the names that a short-form rule lists, or nil. A trailing * matches a prefix.
	Accounts, Tools []string
	When            []string // the policy's other conditions, as in Term
}

// Openings describes the policies of a route that name a group, sorted by ID. Unlike [Set.Terms], it never
// abbreviates long lists of accounts, tools or paths.
func (s *Set) Openings(route, group string) (out []Opening) {
	rt := s.routes[route]
	if rt == nil {
		return nil
	}
	for _, r := range rt.rules() {
		if slices.Contains(r.groups, group) {
			out = append(out, s.opening(r))
		}
	}
	return out
}

func (s *Set) opening(r *rule) Opening {
	o := Opening{Forbid: r.forbid, When: s.term(r, nil).When}
	if !r.short {
		return o
	}
	for _, c := range r.tree.Conditions {
		i := slices.Index(o.When, shortText(c))
		switch n := clauseNeeds(c); {
		case i < 0:
		case n == needAccount:
			o.Accounts, o.When = append(literals(c), patterns(c, "*")...), slices.Delete(o.When, i, i+1)
		case n == needTool:
			o.Tools, o.When = append(literals(c), patterns(c, "*")...), slices.Delete(o.When, i, i+1)
		case n&(needPath|needUnder) != 0:
			o.When[i] = "at path " + strings.Join(literals(c), " or ")
		}
	}
	return o
}
