package policy

import (
	"cmp"
	"slices"

	"github.com/cedar-policy/cedar-go"
	publicast "github.com/cedar-policy/cedar-go/ast"
	"github.com/cedar-policy/cedar-go/types"
	"github.com/cedar-policy/cedar-go/x/exp/ast"
)

// Policy is a compiled policy in a form for display by the console, explain and get.
type Policy struct {
	ID     string `json:"id"`
	Source string `json:"source,omitempty"` // file:line of the definition, if known
	Forbid bool   `json:"forbid"`
	Cedar  string `json:"cedar"` // Cedar text, generated for short-form rules
}

// Policy returns the policy with the given ID.
func (s *Set) Policy(id string) (Policy, bool) {
	r, ok := s.byID[id]
	if !ok {
		return Policy{}, false
	}
	return r.public(), true
}

// DeniesEveryone reports whether the policy with the given ID is a short-form deny rule that does not depend
// on who the caller is, such as {anyone: true, ips: [203.0.113.0/24]}.
func (s *Set) DeniesEveryone(id string) bool {
	r, ok := s.byID[id]
	return ok && r.short && r.forbid && r.isBroad() && !r.personal
}

// RoutePolicies lists the policies that are evaluated for a route, sorted by ID. This includes its zones'
// policies and the global policies. It returns nil for an unknown route.
func (s *Set) RoutePolicies(name string) []Policy {
	rt, ok := s.routes[name]
	if !ok {
		return nil
	}
	out := []Policy{}
	for _, r := range rt.rules() {
		p, ok := s.listed.Load(r)
		if !ok {
			p, _ = s.listed.LoadOrStore(r, r.public())
		}
		out = append(out, p.(Policy))
	}
	return out
}

// rules returns the policies that are evaluated for a route, sorted by ID.
func (rt *route) rules() (out []*rule) {
	seen := map[*rule]bool{}
	for _, perAction := range rt.lists {
		for _, b := range perAction {
			for _, r := range b {
				if !seen[r] {
					seen[r] = true
					out = append(out, r)
				}
			}
		}
	}
	slices.SortFunc(out, func(a, b *rule) int { return cmp.Compare(a.id, b.id) })
	return out
}

func (r *rule) public() Policy {
	tree := r.tree
	if r.emails != nil { // restore the written order, which the set loses
		tree = withEmails(tree, stringSet(r.emails.written))
	}
	text := cedar.NewPolicyFromAST((*publicast.Policy)(tree)).MarshalCedar()
	return Policy{ID: string(r.id), Source: r.source, Forbid: r.forbid, Cedar: string(text)}
}

// literals returns the string literals and entity names in a clause.
func literals(c ast.ConditionType) (out []string) {
	ast.Inspect(ast.NewNode(c.Body), func(n ast.IsNode) bool {
		if v, ok := n.(ast.NodeValue); ok {
			switch v := v.Value.(type) {
			case types.String:
				out = append(out, string(v))
			case types.EntityUID:
				out = append(out, string(v.ID))
			}
		}
		return true
	})
	return out
}
