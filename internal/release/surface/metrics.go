package surface

import (
	"errors"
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
)

// Metrics returns the metrics that a module's source declares, with their types and labels. It parses the
// source because a running node exposes only the metrics for its roles, and many only after an event.
//
// A name or label must be a constant of its package, or a parameter of a function that is called with
// constants. Anything else is an error, so that no metric is silently omitted.
func Metrics(module fs.FS) (Surface, error) {
	fset := token.NewFileSet()
	packages := map[string][]*ast.File{}
	err := fs.WalkDir(module, ".", func(name string, entry fs.DirEntry, err error) error {
		base := path.Base(name)
		switch {
		case err != nil:
			return err
		case entry.IsDir() && name != "." && (base == "testdata" || base[0] == '.' || base[0] == '_'):
			return fs.SkipDir
		case entry.IsDir() || path.Ext(name) != ".go" || strings.HasSuffix(name, "_test.go"):
			return nil
		}

		text, err := fs.ReadFile(module, name)
		if err != nil {
			return err
		}
		file, err := parser.ParseFile(fset, name, text, parser.SkipObjectResolution)
		packages[path.Dir(name)] = append(packages[path.Dir(name)], file)
		return err
	})
	if err != nil {
		return Surface{}, err
	}

	s := New()
	var problems []error
	for _, files := range packages {
		for _, d := range declarations(files) {
			if err := d.addTo(s); err != nil {
				problems = append(problems, fmt.Errorf("%s: %w", fset.Position(d.stack[len(d.stack)-1].Pos()), err))
			}
		}
	}
	return s, errors.Join(problems...)
}

// declaration is the source location that names a metric, either an options literal or a call to NewDesc.
type declaration struct {
	files []*ast.File // all files of the package
	stack []ast.Node  // the path from the file's root to the declaration

	kind   string     // counter, gauge, etc.; empty if unknown
	name   []ast.Expr // namespace, subsystem and name; each may be nil
	labels []ast.Expr // lists or maps; each may be nil
}

func declarations(files []*ast.File) (found []declaration) {
	for _, file := range files {
		ast.PreorderStack(file, nil, func(n ast.Node, stack []ast.Node) bool {
			var d declaration
			switch n := n.(type) {
			case *ast.CompositeLit:
				kind, ok := strings.CutSuffix(ofPrometheus(file, n.Type), "Opts")
				if !ok {
					return true
				}
				d.name = []ast.Expr{field(n, "Namespace"), field(n, "Subsystem"), field(n, "Name")}
				d.labels = []ast.Expr{field(n, "ConstLabels")}
				if call, ok := stack[len(stack)-1].(*ast.CallExpr); ok {
					if constructor, ok := call.Fun.(*ast.SelectorExpr); ok {
						if strings.HasPrefix(constructor.Sel.Name, "New"+kind) {
							d.kind = strings.ToLower(kind)
						}
						if strings.HasSuffix(constructor.Sel.Name, "Vec") {
							d.labels = append(d.labels, call.Args[1:]...)
						}
					}
				}
			case *ast.CallExpr:
				if ofPrometheus(file, n.Fun) != "NewDesc" || len(n.Args) != 4 {
					return true
				}
				d = declaration{kind: collectedKind(file), name: n.Args[:1], labels: n.Args[2:]}
			default:
				return true
			}

			d.files, d.stack = files, append(slices.Clone(stack), n)
			found = append(found, d)
			return true
		})
	}
	return found
}

// ofPrometheus returns X if n is prometheus.X, even if the file imports that package under another name.
func ofPrometheus(file *ast.File, n ast.Node) string {
	selector, ok := n.(*ast.SelectorExpr)
	if !ok {
		return ""
	}
	for _, imported := range file.Imports {
		name := "prometheus"
		if imported.Name != nil {
			name = imported.Name.Name
		}
		if imported.Path.Value == `"github.com/prometheus/client_golang/prometheus"` && isName(selector.X, name) {
			return selector.Sel.Name
		}
	}
	return ""
}

func isName(e ast.Expr, name string) bool {
	ident, ok := e.(*ast.Ident)
	return ok && ident.Name == name
}

func field(literal *ast.CompositeLit, name string) ast.Expr {
	for _, element := range literal.Elts {
		if pair, ok := element.(*ast.KeyValueExpr); ok && isName(pair.Key, name) {
			return pair.Value
		}
	}
	return nil
}

// collectedKind returns the type of the metrics that a file's collectors emit, or "" unless there is exactly
// one type.
func collectedKind(file *ast.File) string {
	kinds := map[string]bool{}
	for n := range ast.Preorder(file) {
		if name := ofPrometheus(file, n); name == "GaugeValue" || name == "CounterValue" {
			kinds[strings.ToLower(strings.TrimSuffix(name, "Value"))] = true
		}
	}
	if len(kinds) != 1 {
		return ""
	}
	return slices.Collect(maps.Keys(kinds))[0]
}

// addTo adds the metric to s. If its name or labels depend on function parameters, addTo adds one metric for
// each call of that function.
func (d declaration) addTo(s Surface) error {
	if d.kind == "" {
		return errors.New("cannot tell the type of this metric: pass its options directly to the constructor, " +
			"or give each type of collector a file of its own")
	}
	constants := d.constants()
	err := d.add(s, constants)
	if err == nil {
		return nil
	}
	for _, arguments := range d.calls() {
		known := maps.Clone(constants)
		maps.Copy(known, arguments)
		if err = d.add(s, known); err != nil {
			break
		}
	}
	return err
}

func (d declaration) add(s Surface, known scope) error {
	var parts, labels []string
	for _, e := range d.name {
		part, ok := known.text(e)
		if !ok {
			return errors.New("cannot tell the name of this metric: use a constant")
		}
		if part != "" {
			parts = append(parts, part)
		}
	}

	for _, e := range d.labels {
		names, ok := known.labels(e)
		if !ok {
			return errors.New("cannot tell the labels of this metric: write their list in place")
		}
		labels = append(labels, names...)
	}

	slices.Sort(labels)
	s.Offers[strings.Join(parts, "_")] = d.kind + "{" + strings.Join(labels, ",") + "}"
	return nil
}

func (d declaration) constants() scope {
	known := scope{}
	for _, file := range d.files {
		for _, decl := range file.Decls {
			if group, ok := decl.(*ast.GenDecl); ok && group.Tok == token.CONST {
				for _, spec := range group.Specs {
					spec := spec.(*ast.ValueSpec)
					for i, value := range spec.Values {
						known[spec.Names[i].Name] = value
					}
				}
			}
		}
	}
	return known
}

// calls returns the arguments of each call to the innermost function that encloses the declaration.
func (d declaration) calls() (calls []scope) {
	name, signature, callers := d.function()
	if signature == nil {
		return nil
	}

	var parameters []*ast.Ident
	for _, group := range signature.Params.List {
		parameters = append(parameters, group.Names...)
	}

	for _, caller := range callers {
		for n := range ast.Preorder(caller) {
			if call, ok := n.(*ast.CallExpr); ok && isName(call.Fun, name) {
				arguments := scope{}
				for i := range min(len(parameters), len(call.Args)) {
					arguments[parameters[i].Name] = call.Args[i]
				}
				calls = append(calls, arguments)
			}
		}
	}
	return calls
}

// function returns the innermost function that encloses the declaration, and the syntax trees that may call
// it.
func (d declaration) function() (name string, signature *ast.FuncType, callers []ast.Node) {
	for i, n := range slices.Backward(d.stack) {
		switch n := n.(type) {
		case *ast.FuncLit:
			if assignment, ok := d.stack[i-1].(*ast.AssignStmt); ok && len(assignment.Lhs) == 1 {
				if ident, ok := assignment.Lhs[0].(*ast.Ident); ok {
					return ident.Name, n.Type, d.stack[i-2 : i-1]
				}
			}
			return "", nil, nil
		case *ast.FuncDecl:
			for _, file := range d.files {
				callers = append(callers, file)
			}
			return n.Name.Name, n.Type, callers
		}
	}
	return "", nil, nil
}

// scope maps the names of constants and parameters to their values.
type scope map[string]ast.Expr

// without returns a copy of s without name, which prevents a name from resolving to itself.
func (s scope) without(name string) scope {
	rest := maps.Clone(s)
	delete(rest, name)
	return rest
}

func (s scope) text(e ast.Expr) (string, bool) {
	switch e := e.(type) {
	case nil:
		return "", true
	case *ast.BasicLit:
		text, err := strconv.Unquote(e.Value)
		return text, err == nil
	case *ast.BinaryExpr:
		left, okLeft := s.text(e.X)
		right, okRight := s.text(e.Y)
		return left + right, okLeft && okRight
	case *ast.Ident:
		if value, ok := s[e.Name]; ok {
			return s.without(e.Name).text(value)
		}
	}
	return "", false
}

// labels returns the elements of a list, or the keys of a map.
func (s scope) labels(e ast.Expr) (names []string, ok bool) {
	switch e := e.(type) {
	case nil:
		return nil, true
	case *ast.Ident:
		if value, ok := s[e.Name]; ok {
			return s.without(e.Name).labels(value)
		}
		return nil, e.Name == "nil"
	case *ast.CompositeLit:
		for _, element := range e.Elts {
			if pair, ok := element.(*ast.KeyValueExpr); ok {
				element = pair.Key
			}
			name, ok := s.text(element)
			if !ok {
				return nil, false
			}
			names = append(names, name)
		}
		return names, true
	}
	return nil, false
}
