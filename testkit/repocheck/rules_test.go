package repocheck_test

import (
	"fmt"
	"go/ast"
	"go/parser"
	"go/token"
	"io/fs"
	"maps"
	"path"
	"slices"
	"strconv"
	"strings"
	"testing"
	"testing/fstest"
)

// source is one parsed .go file.
type source struct {
	path, dir string
	generated bool
	test      bool
	file      *ast.File
	fset      *token.FileSet
}

// tree holds the module's source files by package directory. It excludes nested modules.
type tree map[string][]source

// rule is one repository convention. check returns the violations as printable messages.
type rule struct {
	name  string
	check func(tree) []string
}

var rules = []rule{
	{"trust boundaries", checkBoundaries},
	{"console sections are independent", checkConsoleSections},
	{"groups of commands", checkCommandGroups},
	{"the gate knows no HTTP", checkGate},
	{"the verifier is independent of aggregators", checkVerifier},
	{"each protocol has one home", checkProtocols},
	{"the past includes former nodes", checkFormer},
	{"package names", checkNames},
	{"package comments", checkComments},
	{"no server uses the default mux", checkDefaultMux},
	{"no init", checkInit},
	{"no sleep", checkSleep},
}

// readTree parses every .go file, whatever its build tags.
func readTree(fsys fs.FS) (tree, error) {
	found := tree{}
	err := fs.WalkDir(fsys, ".", func(name string, entry fs.DirEntry, err error) error {
		if err != nil {
			return err
		}
		if entry.IsDir() {
			return skipNonPackageDir(fsys, name)
		}

		dir := path.Dir(name)
		if path.Ext(name) != ".go" {
			return nil
		}
		src, err := readSource(fsys, name)
		if err != nil {
			return err
		}
		found[dir] = append(found[dir], src)
		return nil
	})
	return found, err
}

// skipNonPackageDir returns SkipDir for a directory that the go tool does not treat as a package of this
// module.
func skipNonPackageDir(fsys fs.FS, dir string) error {
	base := path.Base(dir)
	if dir == "." {
		return nil
	}
	if base == "testdata" || strings.HasPrefix(base, ".") || strings.HasPrefix(base, "_") {
		return fs.SkipDir
	}
	if _, err := fs.Stat(fsys, path.Join(dir, "go.mod")); err == nil {
		return fs.SkipDir
	}
	return nil
}

func readSource(fsys fs.FS, name string) (source, error) {
	content, err := fs.ReadFile(fsys, name)
	if err != nil {
		return source{}, err
	}

	fset := token.NewFileSet()
	file, err := parser.ParseFile(fset, name, content, parser.ParseComments|parser.SkipObjectResolution)
	if err != nil {
		return source{}, err
	}

	return source{
		path:      name,
		dir:       path.Dir(name),
		generated: ast.IsGenerated(file),
		test:      strings.HasSuffix(name, "_test.go"),
		file:      file,
		fset:      fset,
	}, nil
}

// all yields the files in a stable order.
func (t tree) all(yield func(source) bool) {
	for _, dir := range slices.Sorted(maps.Keys(t)) {
		for _, src := range t[dir] {
			if !yield(src) {
				return
			}
		}
	}
}

func (s source) at(pos token.Pos) string {
	return fmt.Sprintf("%s:%d", s.path, s.fset.Position(pos).Line)
}

// checkGate keeps the gate usable for protocols that are not HTTP.
func checkGate(t tree) []string {
	var findings []string
	for _, src := range t["node/proxy/gate"] {
		for _, imp := range src.file.Imports {
			if !src.test && strings.HasPrefix(imp.Path.Value, `"net/http`) {
				findings = append(findings, src.at(imp.Pos())+": the gate may not import net/http")
			}
		}
	}
	return findings
}

// protocolFiles maps the route field of each HTTP-based protocol to the prefix of the files in node/proxy
// that may use it.
var protocolFiles = map[string]string{"MCP": "mcp", "Kubernetes": "kubernetes"}

// checkProtocols keeps each protocol's rules where a reviewer finds them: in the files of node/proxy that
// begin with the protocol's name. Only protocol.go may distinguish between protocols.
func checkProtocols(t tree) []string {
	var findings []string
	for _, src := range t["node/proxy"] {
		file := path.Base(src.path)
		if src.test || file == "protocol.go" {
			continue
		}

		find := func(name string, at token.Pos) {
			if name != "" && !strings.HasPrefix(file, name) {
				findings = append(findings, fmt.Sprintf("%s: only %s.go may know this protocol: add a rule or a "+
					"method to protocol.go", src.at(at), name))
			}
		}

		ast.Inspect(src.file, func(n ast.Node) bool {
			switch n := n.(type) {
			case *ast.SelectorExpr:
				find(protocolFiles[n.Sel.Name], n.Pos())
			case *ast.ImportSpec:
				for _, name := range protocolFiles {
					if dir, _ := ownPackage(n); dir == "node/proxy/gateway/"+name {
						find(name, n.Pos())
					}
				}
			}
			return true
		})
	}
	return findings
}

// ownPackage returns the import's path relative to this module, and whether it belongs to this module.
func ownPackage(imp *ast.ImportSpec) (string, bool) {
	name, err := strconv.Unquote(imp.Path.Value)
	if err != nil {
		return "", false
	}
	if name == module {
		return ".", true
	}
	return strings.CutPrefix(name, module+"/")
}

func matches(allowed []string, target string) bool {
	return slices.ContainsFunc(allowed, func(pattern string) bool {
		if root, ok := strings.CutSuffix(pattern, "/..."); ok {
			return target == root || strings.HasPrefix(target, root+"/")
		}
		return target == pattern
	})
}

func checkNames(t tree) []string {
	var findings []string
	for _, dir := range slices.Sorted(maps.Keys(t)) {
		for element := range strings.SplitSeq(dir, "/") {
			switch element {
			case "util", "utils", "common", "helper", "helpers", "misc":
				findings = append(findings, fmt.Sprintf("%s: %q says nothing of a package's job", dir, element))
			}
		}
	}
	return findings
}

// checkComments requires a package comment in a non-test file, or in a test file if the package has only
// tests. A fully generated package is exempt, because its source documents it.
func checkComments(t tree) []string {
	var findings []string
	for _, dir := range slices.Sorted(maps.Keys(t)) {
		files := t[dir]
		if code := slices.DeleteFunc(slices.Clone(files), func(s source) bool { return s.test }); len(code) > 0 {
			files = code
		}
		if !slices.ContainsFunc(files, func(s source) bool { return !s.generated }) {
			continue
		}
		if !slices.ContainsFunc(files, func(s source) bool { return strings.TrimSpace(s.file.Doc.Text()) != "" }) {
			findings = append(findings,
				dir+": no file has a package comment (its one job, its invariants, what it leaves to others)")
		}
	}
	return findings
}

func checkInit(t tree) []string {
	var findings []string
	for src := range t.all {
		for _, decl := range src.file.Decls {
			fn, ok := decl.(*ast.FuncDecl)
			if ok && fn.Recv == nil && fn.Name.Name == "init" && !src.generated {
				findings = append(findings, src.at(fn.Pos())+
					": func init runs before main can decide anything; use a constructor")
			}
		}
	}
	return findings
}

// checkSleep allows time.Sleep only in a test function that itself uses testing/synctest, where sleeping
// takes no real time.
func checkSleep(t tree) []string {
	var findings []string
	for src := range t.all {
		for _, decl := range src.file.Decls {
			if src.test && len(uses(decl, importName(src.file, "testing/synctest"), "Test", "Wait")) > 0 {
				continue
			}
			for _, pos := range uses(decl, importName(src.file, "time"), "Sleep") {
				findings = append(findings, src.at(pos)+
					": time.Sleep outside testing/synctest; wait on a channel or poll a condition with a deadline")
			}
		}
	}
	return findings
}

// importName returns the name under which the file imports pkg, or "" if it does not import it.
func importName(file *ast.File, pkg string) string {
	for _, imp := range file.Imports {
		if imp.Path.Value != strconv.Quote(pkg) {
			continue
		}
		if imp.Name != nil {
			return imp.Name.Name
		}
		return path.Base(pkg)
	}
	return ""
}

// uses returns the positions within node of each reference to pkg.NAME, for any of names.
func uses(node ast.Node, pkg string, names ...string) []token.Pos {
	var found []token.Pos
	ast.Inspect(node, func(n ast.Node) bool {
		if sel, ok := n.(*ast.SelectorExpr); ok && slices.Contains(names, sel.Sel.Name) {
			if x, ok := sel.X.(*ast.Ident); ok && pkg != "" && x.Name == pkg {
				found = append(found, sel.Pos())
			}
		}
		return true
	})
	return found
}

// Each case plants one violation. Without this test, a broken rule that finds nothing would look like a
// clean tree.
func TestRulesDetectPlantedViolations(t *testing.T) {
	t.Parallel()
	const doc = "// Package p has one job.\n"
	tests := map[string]struct {
		rule, file, content string
		want                int
	}{
		"util":       {"package names", "node/util/a.go", doc + "package p", 1},
		"no comment": {"package comments", "keyring/a.go", "package p", 1},
		"generated as a whole": {"package comments", "keyring/a.go",
			"// Code generated by x. DO NOT EDIT.\n\npackage p", 0},

		"HTTP in the gate": {"the gate knows no HTTP", "node/proxy/gate/a.go", `package p; import "net/http"`, 1},

		"audit without former nodes": {"the past includes former nodes", "node/audita.go",
			doc + "package p; var n = v.Keyring.Nodes[id]", 1},

		"protocol at home": {"each protocol has one home", "node/proxy/mcp.go", "package p; var a = r.MCP", 0},
		"protocol in a file about HTTP": {"each protocol has one home", "node/proxy/origin.go",
			"package p; var a, b = r.MCP, r.Kubernetes", 2},
		"protocol in another's home": {"each protocol has one home", "node/proxy/mcp.go",
			`package p; import _ "` + module + `/node/proxy/gateway/kubernetes"`, 1},

		"init":               {"no init", "keyring/a.go", doc + "package p\nfunc init() {}", 1},
		"method called init": {"no init", "keyring/a.go", doc + "package p\nfunc (T) init() {}", 0},
		"sleep": {"no sleep", "keyring/a.go",
			doc + `package p; import "time"; func f() { time.Sleep(1) }`, 1},
		"sleep under another name": {"no sleep", "keyring/a.go",
			doc + `package p; import clock "time"; var f = clock.Sleep`, 1},
		"sleep in synctest": {"no sleep", "keyring/a_test.go",
			doc +
				`package p; import ("testing/synctest"; "time"); func f() { synctest.Test(nil, func() { time.Sleep(1) }) }`, 0},
		"sleep beside synctest": {"no sleep", "keyring/a_test.go",
			doc +
				`package p; import ("testing/synctest"; "time"); func f() { synctest.Wait() }; func g() { time.Sleep(1) }`, 1},
	}

	for name, tc := range tests {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			found, err := readTree(fstest.MapFS{tc.file: {Data: []byte(tc.content)}})
			if err != nil {
				t.Fatal(err)
			}

			i := slices.IndexFunc(rules, func(r rule) bool { return r.name == tc.rule })
			if got := rules[i].check(found); len(got) != tc.want {
				t.Errorf("%d findings, want %d: %q", len(got), tc.want, got)
			}
		})
	}
}
