package spelling

import (
	"github.com/cedar-policy/cedar-go"
	"github.com/cedar-policy/cedar-go/x/exp/ast"
)

// ExcludedInCedar returns the subset of [InCedar]'s names that deny access: the names that a forbid applies
// to, and the exceptions of a permit.
func ExcludedInCedar(text string) []Name {
	list, err := cedar.NewPolicyListFromBytes("", []byte(text))
	if err != nil {
		return nil
	}
	var f found
	for _, p := range list {
		tree := (*ast.Policy)(p.AST())
		forbids := tree.Effect == ast.EffectForbid
		if forbids {
			f.scope(tree.Principal)
		}
		for _, c := range tree.Conditions {
			f.excluded(c.Body, forbids == (c.Condition == ast.ConditionWhen))
		}
	}
	return f
}

// excluded adds the names in n that deny access. refuses indicates whether access is denied when n is true.
func (f *found) excluded(n ast.IsNode, refuses bool) {
	switch v := n.(type) {
	case ast.NodeTypeAnd:
		f.excluded(v.Left, refuses)
		f.excluded(v.Right, refuses)
		return
	case ast.NodeTypeOr:
		f.excluded(v.Left, refuses)
		f.excluded(v.Right, refuses)
		return
	case ast.NodeTypeNot:
		f.excluded(v.Arg, !refuses)
		return
	case ast.NodeTypeNotEquals:
		refuses = !refuses
	case ast.NodeTypeIfThenElse: // may either allow or deny, so assume it denies
		refuses = true
	}
	if refuses {
		ast.Inspect(ast.NewNode(n), f.node)
	}
}
