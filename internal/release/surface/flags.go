package surface

import (
	"fmt"
	"go/ast"
	"go/parser"
	"go/token"
	"strings"
)

// Flags returns the flags that a Go file declares with pflag's StringVar, BoolVarP and similar methods. It
// parses the source, so that comparing two versions of the Ingress controller does not require compiling the
// Kubernetes libraries. A flag is required if its usage ends with "(required)".
func Flags(program string, source []byte) (Surface, error) {
	file, err := parser.ParseFile(token.NewFileSet(), program, source, parser.SkipObjectResolution)
	if err != nil {
		return Surface{}, err
	}

	s := New()
	for n := range ast.Preorder(file) {
		call, ok := n.(*ast.CallExpr)
		if !ok || len(call.Args) < 3 {
			continue
		}
		method, ok := call.Fun.(*ast.SelectorExpr)
		if !ok {
			continue
		}
		base, hasShorthand := strings.CutSuffix(method.Sel.Name, "P")
		kind, ok := strings.CutSuffix(base, "Var")
		if !ok {
			continue
		}

		var literals scope
		name, ok := literals.text(call.Args[1])
		if !ok {
			return Surface{}, fmt.Errorf("cannot tell the name of a flag of %s: use a string literal", program)
		}
		s.Offers[program] = ""
		s.Offers[program+" --"+name] = kind
		if shorthand, _ := literals.text(call.Args[2]); hasShorthand {
			s.Offers[program+" -"+shorthand] = "--" + name
		}
		if usage, _ := literals.text(call.Args[len(call.Args)-1]); strings.HasSuffix(usage, "(required)") {
			s.Requires[program+" --"+name] = program
		}
	}
	return s, nil
}
