package repocheck_test

import (
	"go/ast"
	"slices"
	"testing"
	"testing/fstest"

	"github.com/iapmesh/iapmesh/testkit/must"
)

// checkPEM keeps PEM decoding in pemtext and keypair, so that every input accepts the same text and explains
// other formats in the same way.
func checkPEM(t tree) (findings []string) {
	readers := []string{"internal/text/pemtext", "internal/keypair"}

	for src := range t.all {
		// The development mesh and the ACME storage read only what they have written themselves.
		own := matches([]string{"dev/..."}, src.dir) ||
			src.path == "node/control/acme/served.go" || src.path == "node/control/acme/storage.go"
		if own || matches(readers, src.dir) {
			continue
		}

		ast.Inspect(src.file, func(n ast.Node) bool {
			if s, ok := n.(*ast.SelectorExpr); ok && decodesPEM(src.file, s) {
				findings = append(findings, src.at(s.Pos())+": read PEM with package pemtext or keypair")
			}
			return true
		})
	}
	return findings
}

func decodesPEM(file *ast.File, s *ast.SelectorExpr) bool {
	if slices.Contains([]string{"X509KeyPair", "LoadX509KeyPair", "AppendCertsFromPEM"}, s.Sel.Name) {
		return true
	}

	pkg, ok := s.X.(*ast.Ident)
	return ok && s.Sel.Name == "Decode" && slices.ContainsFunc(file.Imports, func(imp *ast.ImportSpec) bool {
		return imp.Path.Value == `"encoding/pem"` &&
			(imp.Name == nil && pkg.Name == "pem" || imp.Name != nil && imp.Name.Name == pkg.Name)
	})
}

func TestOneReaderHandlesPEM(t *testing.T) {
	t.Parallel()
	for _, finding := range checkPEM(readProduct(t)) {
		t.Error(finding)
	}
}

func TestCheckPEMDetectsViolations(t *testing.T) {
	t.Parallel()
	for code, want := range map[string]int{
		`import "encoding/pem"; var b, _ = pem.Decode(text)`:     1,
		`import p "encoding/pem"; var decode = p.Decode`:         1,
		`import "encoding/pem"; var b = pem.EncodeToMemory(nil)`: 0,
		`var c, _ = tls.X509KeyPair(text, text)`:                 1,
		`var c, _ = tls.LoadX509KeyPair(file, file)`:             1,
		`var ok = pool.AppendCertsFromPEM(text)`:                 1,
	} {
		planted := must.Get(readTree(fstest.MapFS{"node/a.go": {Data: []byte("package node\n" + code)}}))
		if got := checkPEM(planted); len(got) != want {
			t.Errorf("findings for %s = %q, want %d", code, got, want)
		}
	}
}
