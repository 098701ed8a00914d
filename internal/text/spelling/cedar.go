package spelling

import (
	"encoding/json"
	"strings"

	"github.com/cedar-policy/cedar-go"
	"github.com/cedar-policy/cedar-go/types"
	"github.com/cedar-policy/cedar-go/x/exp/ast"
)

// InCedar returns the users and groups that Cedar policies refer to, and the strings that they compare with
// an email address or a domain. The policies must already have been compiled, which limits their size. It
// returns nil if text does not parse.
func InCedar(text string) []Name {
	list, err := cedar.NewPolicyListFromBytes("", []byte(text))
	if err != nil {
		return nil
	}
	var f found
	for _, p := range list {
		tree := (*ast.Policy)(p.AST())
		f.scope(tree.Principal)
		for _, c := range tree.Conditions {
			ast.Inspect(ast.NewNode(c.Body), f.node)
		}
	}
	return f
}

type found []Name

func (f *found) scope(principal ast.IsPrincipalScopeNode) {
	switch s := principal.(type) {
	case ast.ScopeTypeEq:
		f.entity(s.Entity)
	case ast.ScopeTypeIn:
		f.entity(s.Entity)
	case ast.ScopeTypeIsIn:
		f.entity(s.Entity)
	}
}

func (f *found) node(n ast.IsNode) bool {
	switch v := n.(type) {
	case ast.NodeValue:
		if id, ok := v.Value.(types.EntityUID); ok {
			f.entity(id)
		}
	case ast.NodeTypeEquals:
		f.compared(v.BinaryNode)
	case ast.NodeTypeNotEquals:
		f.compared(v.BinaryNode)
	case ast.NodeTypeContains:
		f.compared(v.BinaryNode)
	case ast.NodeTypeContainsAny:
		f.compared(v.BinaryNode)
	case ast.NodeTypeContainsAll:
		f.compared(v.BinaryNode)
	case ast.NodeTypeLike:
		if kind, ok := map[Kind]Kind{Email: EmailPattern, Domain: DomainPattern}[attribute(v.Arg)]; ok {
			*f = append(*f, Name{Kind: kind, Text: patternText(v.Value), Exact: true})
		}
	}
	return true
}

func (f *found) entity(id types.EntityUID) {
	if id.Type == "User" || id.Type == "Group" {
		*f = append(*f, Name{Kind: Kind(strings.ToLower(string(id.Type))), Text: string(id.ID)})
	}
}

func (f *found) compared(n ast.BinaryNode) {
	for _, sides := range [][2]ast.IsNode{{n.Left, n.Right}, {n.Right, n.Left}} {
		for _, one := range elements(sides[0]) {
			kind := attribute(one)
			if kind == "" {
				continue
			}
			for _, other := range elements(sides[1]) {
				value, _ := other.(ast.NodeValue)
				if text, ok := value.Value.(types.String); ok {
					*f = append(*f, Name{Kind: kind, Text: string(text), Exact: true})
				}
			}
			break
		}
	}
}

func elements(n ast.IsNode) []ast.IsNode {
	if set, ok := n.(ast.NodeTypeSet); ok {
		return set.Elements
	}
	return []ast.IsNode{n}
}

// attribute returns the kind of name that an expression reads, or "" if it reads none.
func attribute(n ast.IsNode) Kind {
	access, _ := n.(ast.NodeTypeAccess)
	switch access.Value {
	case "email":
		return Email
	case "domain":
		return Domain
	}
	return ""
}

// patternText returns a pattern's text without escapes. It uses the JSON encoding, which is the only way to
// access the pattern's components.
func patternText(p types.Pattern) string {
	var parts []json.RawMessage
	if data, err := p.MarshalJSON(); err != nil || json.Unmarshal(data, &parts) != nil {
		return string(p.MarshalCedar()) // includes quotes, so Check rejects it
	}
	var text strings.Builder
	for _, part := range parts {
		var literal struct{ Literal string }
		if json.Unmarshal(part, &literal) != nil {
			literal.Literal = "*"
		}
		text.WriteString(literal.Literal)
	}
	return text.String()
}
