// Package auditnames finds the names of audit kinds, events and actions in the source, for tests that must
// cover all of them. Each function takes the path of the repository's root.
package auditnames

import (
	"go/ast"
	"go/parser"
	"go/token"
	"go/types"
	"path/filepath"
	"regexp"
	"strconv"
	"strings"

	"github.com/iapmesh/iapmesh/testkit/must"
)

// Kinds returns the constants of type audit.Kind.
func Kinds(root string) (kinds []string) {
	inspect(root, "audit/*.go", func(n ast.Node) {
		if c, ok := n.(*ast.ValueSpec); ok && c.Type != nil && types.ExprString(c.Type) == "Kind" {
			kinds = append(kinds, literals(c.Values...)...)
		}
	})
	return kinds
}

// Events returns the names of audit events. No table lists them, so it reads the constants and calls that
// name them.
func Events(root string) (events []string) {
	isEventConstant := regexp.MustCompile(`^[eE]vent[A-Z]`).MatchString
	isRecorder := regexp.MustCompile(`(^ch\.record|[rR]ecorder\.(Event|Later))$`).MatchString

	for _, files := range []string{"audit/*.go", "node/proxy/gateway/*/*.go", "node/proxy/*.go"} {
		inspect(root, files, func(n ast.Node) {
			switch n := n.(type) {
			case *ast.GenDecl:
				areEvents := strings.HasPrefix(n.Doc.Text(), "Event names, ")
				for _, spec := range n.Specs {
					if c, ok := spec.(*ast.ValueSpec); ok && (areEvents || isEventConstant(c.Names[0].Name)) {
						events = append(events, literals(c.Values...)...)
					}
				}
			case *ast.CallExpr:
				if isRecorder(types.ExprString(n.Fun)) {
					events = append(events, literals(n.Args[0])...)
				}
			case *ast.AssignStmt:
				if strings.HasSuffix(types.ExprString(n.Lhs[0]), "[audit.DetailEvent]") {
					events = append(events, literals(n.Rhs[0])...)
				}
			}
		})
	}
	return events
}

// LiteralActions returns the actions that a node writes as literals in a record's details. These actions are
// recorded without a commit, so package action does not list them.
func LiteralActions(root string) (actions []string) {
	for _, files := range []string{"audit/searchlog/*.go", "node/*/*.go", "node/*/*/*.go", "node/*/*/*/*.go"} {
		inspect(root, files, func(n ast.Node) {
			pair, ok := n.(*ast.KeyValueExpr)
			if ok && types.ExprString(pair.Key) == `"action"` {
				actions = append(actions, literals(pair.Value)...)
			}
		})
	}
	return actions
}

// inspect visits the syntax of the repository's files that match a pattern, except tests.
func inspect(root, pattern string, visit func(ast.Node)) {
	for _, name := range must.Get(filepath.Glob(filepath.Join(root, pattern))) {
		if !strings.HasSuffix(name, "_test.go") {
			file := must.Get(parser.ParseFile(token.NewFileSet(), name, nil, parser.ParseComments))
			for n := range ast.Preorder(file) {
				visit(n)
			}
		}
	}
}

// literals returns the values of the expressions that are string literals.
func literals(expressions ...ast.Expr) (values []string) {
	for _, e := range expressions {
		if literal, ok := e.(*ast.BasicLit); ok && literal.Kind == token.STRING {
			values = append(values, must.Get(strconv.Unquote(literal.Value)))
		}
	}
	return values
}
