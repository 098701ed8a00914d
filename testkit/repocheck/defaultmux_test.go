package repocheck_test

import (
	"go/ast"
	"go/types"
	"slices"
	"strings"
	"testing"
	"testing/fstest"

	"github.com/iapmesh/iapmesh/testkit/must"
)

const pprofPackage = "cmd/iapmesh/internal/pprofserver"

// checkDefaultMux keeps the pprof endpoints off every listener except listen.pprof. Importing
// net/http/pprof registers them on http.DefaultServeMux, which a server without a handler serves.
func checkDefaultMux(t tree) (findings []string) {
	for src := range t.all {
		if src.test || matches([]string{"e2e/...", "testkit/..."}, src.dir) {
			continue
		}

		for _, imp := range src.file.Imports {
			if imp.Path.Value == `"net/http/pprof"` && src.dir != pprofPackage {
				findings = append(findings, src.at(imp.Pos())+": only "+pprofPackage+" may import net/http/pprof")
			}
		}
		ast.Inspect(src.file, func(n ast.Node) bool {
			if mayServeDefaultMux(n) {
				findings = append(findings, src.at(n.Pos())+": use an http.Server literal that sets Handler")
			}
			return true
		})
	}
	return findings
}

func mayServeDefaultMux(n ast.Node) bool {
	switch n := n.(type) {
	case *ast.CompositeLit:
		return n.Type != nil && types.ExprString(n.Type) == "http.Server" && !slices.ContainsFunc(n.Elts, setsHandler)
	case *ast.CallExpr:
		return types.ExprString(n) == "new(http.Server)"
	case *ast.SelectorExpr:
		return slices.Contains([]string{"http.DefaultServeMux", "http.Serve", "http.ServeTLS", "http.ListenAndServe",
			"http.ListenAndServeTLS"}, types.ExprString(n))
	}
	return false
}

func setsHandler(field ast.Expr) bool {
	pair, ok := field.(*ast.KeyValueExpr)
	return ok && types.ExprString(pair.Key) == "Handler" && types.ExprString(pair.Value) != "nil"
}

func TestCheckDefaultMuxDetectsViolations(t *testing.T) {
	t.Parallel()
	for code, want := range map[string]string{
		`var s = &http.Server{Handler: h}`:  "",
		`var s = &http.Server{Addr: a}`:     "sets Handler",
		`var s = http.Server{Handler: nil}`: "sets Handler",
		`var s = new(http.Server)`:          "sets Handler",
		`var err = http.Serve(l, nil)`:      "sets Handler",
		`import _ "net/http/pprof"`:         "may import net/http/pprof",
	} {
		planted := must.Get(readTree(fstest.MapFS{"node/a.go": {Data: []byte("package node\n" + code)}}))
		got := strings.Join(checkDefaultMux(planted), "\n")
		if (got == "") != (want == "") || !strings.Contains(got, want) {
			t.Errorf("findings for %s = %q, want them to contain %q (empty means none)", code, got, want)
		}
	}
}
