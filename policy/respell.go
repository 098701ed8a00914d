package policy

import (
	"cmp"
	"encoding/json"
	"iter"
	"strings"

	"github.com/cedar-policy/cedar-go"
	publicast "github.com/cedar-policy/cedar-go/ast"
	"github.com/cedar-policy/cedar-go/types"
	"github.com/cedar-policy/cedar-go/x/exp/ast"
)

// A policy that reads the path is compiled twice. Its regular form compares the path as written. Its second
// form compares normalized versions of the path, called readings, so that a rule for /admin also covers every
// path that an application may treat as the same, such as /Admin. A request must be allowed by both forms of
// its policies.

// readingNames lists the attributes of context.http that hold the path's readings. They exist only in the
// second form. The array is read-only.
var readingNames = [len(readings{})]types.String{"path0", "path1", "path2", "path3"}

// respeller rewrites policies into their second form, which compares normalized paths. It also records the
// paths that the policies name.
type respeller struct {
	paths map[string]bool // keyed by Fold(path); true if some policy spells the path differently
}

// rule sets r.second if the rule reads the path. inner is the rule's policy without its scope.
func (s *respeller) rule(r *rule, inner *ast.Policy) {
	if r.needs&(needPath|needUnder) == 0 {
		return
	}
	second := *inner
	second.Conditions = make([]ast.ConditionType, len(inner.Conditions))
	for i, c := range inner.Conditions {
		second.Conditions[i] = ast.ConditionType{Condition: c.Condition, Body: s.clause(c.Body)}
		ast.Inspect(ast.NewNode(c.Body), func(n ast.IsNode) bool {
			switch n.(type) {
			case ast.NodeTypeLike, ast.NodeTypeGetTag:
				r.like = true
			}
			return true
		})
	}
	r.second = cedar.NewPolicyFromAST((*publicast.Policy)(&second))
}

// clause rewrites a boolean expression so that a comparison with the path is true if it is true for any
// reading of the path.
func (s *respeller) clause(n ast.IsNode) ast.IsNode {
	both := func(b ast.BinaryNode) ast.BinaryNode {
		return ast.BinaryNode{Left: s.clause(b.Left), Right: s.clause(b.Right)}
	}
	switch v := n.(type) {
	case ast.NodeTypeAnd:
		return ast.NodeTypeAnd{BinaryNode: both(v.BinaryNode)}
	case ast.NodeTypeOr:
		return ast.NodeTypeOr{BinaryNode: both(v.BinaryNode)}
	case ast.NodeTypeNot:
		return ast.NodeTypeNot{UnaryNode: ast.UnaryNode{Arg: s.clause(v.Arg)}}
	case ast.NodeTypeIfThenElse:
		return ast.NodeTypeIfThenElse{If: s.clause(v.If), Then: s.clause(v.Then), Else: s.clause(v.Else)}
	case ast.NodeTypeNotEquals:
		return ast.NodeTypeNot{UnaryNode: ast.UnaryNode{Arg: s.clause(ast.NodeTypeEquals(v))}}
	case ast.NodeTypeEquals:
		if isClause(v.Left) || isClause(v.Right) {
			return ast.NodeTypeEquals{BinaryNode: both(v.BinaryNode)}
		}
	}

	readsPath, readsUnder := reads(n, "path"), reads(n, "under")
	if !readsPath && !readsUnder {
		return n
	}
	out := s.term(n, 0)
	for i := 1; readsPath && i < len(readingNames); i++ {
		out = ast.NodeTypeOr{BinaryNode: ast.BinaryNode{Left: out, Right: s.term(n, i)}}
	}
	return out
}

// isClause reports whether n is a boolean expression of a kind that may read the path.
func isClause(n ast.IsNode) bool {
	switch n.(type) {
	case ast.NodeTypeAnd, ast.NodeTypeOr, ast.NodeTypeNot, ast.NodeTypeEquals, ast.NodeTypeNotEquals,
		ast.NodeTypeLike,
		ast.NodeTypeContains, ast.NodeTypeContainsAny, ast.NodeTypeContainsAll:
		return true
	}
	return false
}

func reads(n ast.IsNode, attribute types.String) bool {
	found := false
	ast.Inspect(ast.NewNode(n), func(n ast.IsNode) bool {
		v, ok := n.(ast.NodeTypeAccess)
		found = found || ok && v.Value == attribute
		return !found
	})
	return found
}

// term rewrites a comparison to use one reading of the path, and folds the values that it is compared with.
func (s *respeller) term(n ast.IsNode, reading int) ast.IsNode {
	both := func(b ast.BinaryNode) ast.BinaryNode {
		return ast.BinaryNode{Left: s.term(b.Left, reading), Right: s.term(b.Right, reading)}
	}

	switch v := n.(type) {
	case ast.NodeTypeAccess:
		if v.Value == "path" {
			v.Value = readingNames[reading]
		}
		return v
	case ast.NodeValue:
		if text, ok := v.Value.(types.String); ok && strings.HasPrefix(string(text), "/") {
			v.Value = types.String(s.literal(string(text)))
		}
		return v
	case ast.NodeTypeSet:
		elements := make([]ast.IsNode, len(v.Elements))
		for i, e := range v.Elements {
			elements[i] = s.term(e, reading)
		}
		return ast.NodeTypeSet{Elements: elements}
	case ast.NodeTypeIfThenElse:
		return ast.NodeTypeIfThenElse{If: s.clause(v.If), Then: s.term(v.Then, reading),
			Else: s.term(v.Else, reading)}
	case ast.NodeTypeLike:
		return ast.NodeTypeLike{Arg: s.term(v.Arg, reading), Value: foldPattern(v.Value)}
	case ast.NodeTypeEquals:
		return ast.NodeTypeEquals{BinaryNode: both(v.BinaryNode)}
	case ast.NodeTypeContains:
		return ast.NodeTypeContains{BinaryNode: both(v.BinaryNode)}
	case ast.NodeTypeContainsAny:
		return ast.NodeTypeContainsAny{BinaryNode: both(v.BinaryNode)}
	case ast.NodeTypeContainsAll:
		return ast.NodeTypeContainsAll{BinaryNode: both(v.BinaryNode)}
	}
	return n
}

func (s *respeller) literal(p string) string {
	as := Fold(p)
	s.paths[as] = s.paths[as] || as != p
	return as
}

// foldPattern folds the literal parts of a pattern. The parts are accessible only through JSON.
func foldPattern(p types.Pattern) types.Pattern {
	var parts []any
	text, err := p.MarshalJSON()
	if err != nil || json.Unmarshal(text, &parts) != nil {
		return p
	}
	out := make([]any, len(parts))
	for i, part := range parts {
		out[i] = types.Wildcard{}
		if literal, ok := part.(map[string]any); ok {
			text, _ := literal["Literal"].(string)
			out[i] = foldText(text)
		}
	}
	return types.NewPattern(out...)
}

// secondForms is a cedar.PolicyIterator that yields each candidate policy in its form for normalized paths
// (rule.second), or in its regular form if it has no such form.
type secondForms struct{ of candidates }

// All implements cedar.PolicyIterator.
func (c secondForms) All() iter.Seq2[cedar.PolicyID, *cedar.Policy] {
	return func(yield func(cedar.PolicyID, *cedar.Policy) bool) {
		for _, r := range c.of {
			p := cmp.Or(r.second, r.cedar)
			if !yield(r.id, p) {
				return
			}
		}
	}
}

// needsSecondForm reports whether a request for path p must be evaluated a second time, with paths
// normalized by Fold. The decision can differ if a policy names a path that p matches only after
// normalization, as /Admin matches /admin.
func (s *Set) needsSecondForm(p string, from candidates) bool {
	for _, r := range from {
		if r.like {
			return true
		}
	}

	folded := Fold(p)
	canonical := folded == p
	if !canonical && !isASCII(p) {
		return true
	}

	if page := WithoutFormat(folded); page != folded {
		if _, named := s.paths[page]; named {
			return true
		}
	}

	found := false
	ancestors(folded, func(above string) {
		nonCanonical, named := s.paths[above]
		found = found || named && (nonCanonical || !canonical || above == folded)
	})
	return found
}

func isASCII(s string) bool {
	return !strings.ContainsFunc(s, func(r rune) bool { return r >= 0x80 })
}
