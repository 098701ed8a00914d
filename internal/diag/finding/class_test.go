package finding

import (
	"go/ast"
	"go/parser"
	"go/token"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
	"testing"

	"github.com/iapmesh/iapmesh/internal/diag"
	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/testkit/must"
)

// declaredCodes returns the values of all constants of package diag whose names start with "Finding".
func declaredCodes() (codes []string) {
	for _, name := range must.Get(filepath.Glob("../*.go")) {
		for node := range ast.Preorder(must.Get(parser.ParseFile(token.NewFileSet(), name, nil, 0))) {
			if spec, ok := node.(*ast.ValueSpec); ok && strings.HasPrefix(spec.Names[0].Name, "Finding") {
				codes = append(codes, must.Get(strconv.Unquote(spec.Values[0].(*ast.BasicLit).Value)))
			}
		}
	}
	return codes
}

func TestEveryFindingCodeIsClassifiedWithReason(t *testing.T) {
	t.Parallel()
	codes := declaredCodes()
	for _, code := range codes {
		c := Classify(code)
		if c.Reason == "" {
			t.Errorf("the code %s is not classified: add it to classifications as Refused, Confirmed or Harmless, with a reason", code)
		}

		err := Refuse(List{New(code, "text", "route/wiki")})
		if (err == nil) != (c.Class == Harmless) || err != nil && fault.CodeOf(err) != code {
			t.Errorf("Refuse(%s) = %v, want an error with that code unless the finding is harmless", code, err)
		}
	}

	for code := range classifications {
		if !slices.Contains(codes, code) {
			t.Errorf("the classified code %s is not declared in package diag", code)
		}
	}
}

func TestUnclassifiedCodeIsRefused(t *testing.T) {
	t.Parallel()
	findings := List{New(diag.FindingNotice, "harmless"), New("later_code", "dangerous", "route/wiki")}

	err := Refuse(findings)
	if !fault.Is(err, fault.Invalid) || err.Error() != "dangerous" || diag.Route.In(err) != "wiki" {
		t.Errorf("Refuse = %v, want an Invalid error about route/wiki for only the unknown code", err)
	}
	if got := Texts(Warnings(findings)); !slices.Equal(got, []string{"harmless"}) {
		t.Errorf("Warnings = %q, want only the harmless finding", got)
	}
}

func TestLongRefusalIsShortened(t *testing.T) {
	t.Parallel()
	findings := slices.Repeat(List{New(diag.FindingOpenProvider, "open")}, maxRefusals+3)

	errs := fault.List(Refuse(findings))
	if len(errs) != maxRefusals+1 || errs[maxRefusals].Error() != "and 3 more" {
		t.Errorf("Refuse returned %d errors, ending with %q; want %d and a count of the rest", len(errs),
			errs[len(errs)-1], maxRefusals)
	}
}
