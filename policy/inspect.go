package policy

import (
	"cmp"
	"slices"

	"github.com/cedar-policy/cedar-go"
	publicast "github.com/cedar-policy/cedar-go/ast"
	"github.com/cedar-policy/cedar-go/types"
	"github.com/cedar-policy/cedar-go/x/exp/ast"
)

// Policy is one compiled policy, for people: the console, explain, get.
type Policy struct {
	ID     string `json:"id"`
	Source string `json:"source,omitempty"` // file:line where it was written; empty file and line if that is not known
	Forbid bool   `json:"forbid"`
	Cedar  string `json:"cedar"` // the text, also of the short form
}

// Policy returns the policy with the id.
func (s *Set) Policy(id string) (Policy, bool) {
	r, ok := s.byID[id]
	if !ok {
		return Policy{}, false
	}
	return r.public(), true
}

// RoutePolicies lists the policies that are looked at for a route, its zones' and everyone's included, sorted
// by id. They are nil for a route that is not known.
func (s *Set) RoutePolicies(name string) []Policy {
	rt, ok := s.routes[name]
	if !ok {
		return nil
	}
	out := []Policy{}
	for _, r := range rt.rules() {
		out = append(out, r.public())
	}
	return out
}

// rules returns the policies that are looked at for a route, sorted by id.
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
	if r.emails != nil { // a set has no order
		tree = withEmails(tree, stringSet(r.emails.written))
	}
	text := cedar.NewPolicyFromAST((*publicast.Policy)(tree)).MarshalCedar()
	return Policy{ID: string(r.id), Source: r.source, Forbid: r.forbid, Cedar: string(text)}
}

// literals returns the texts and the names of entities in a clause.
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
