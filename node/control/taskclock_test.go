package control_test

import (
	"go/ast"
	"go/parser"
	"go/token"
	"path/filepath"
	"strings"
	"testing"

	"github.com/iapmesh/iapmesh/testkit/must"
)

// mayReadWallClock lists the functions that the leader's tasks call and that may read the wall clock, each
// with the reason.
var mayReadWallClock = map[string]string{
	"Facts":            onlyRunning + "; the overlap of SSH CAs is held against the confirmed time in Readiness",
	"Force":            onlyRunning,
	"Live":             onlyRunning,
	"RecordInForce":    onlyRunning,
	"conditionOf":      onlyRunning,
	"promote":          onlyRunning,
	"keepsQuorum":      onlyRunning,
	"authorityStatus":  "only the API calls it, in a method that has the name of one that a task calls",
	"unknownNodes":     onlyRunning,
	"servingOutsiders": "it only decides which nodes a rollout names",
	"hearStop":         onlyRunning,
	"observedSince":    onlyRunning,
	"mayChange":        onlyRunning,
	"endIsDue":         "it only writes down what a node has reported",
	"correctDates":     "it looks for the times of a jump that was taken back",
	"silentSince":      "it only leaves out a time of a jump that was taken back",
	"authorityInUse":   "it keeps a CA that either time needs",
}

const onlyRunning = "it subtracts two readings, which gives running time"

// The test follows the calls of all tasks by name through the leader's packages. Using Tx.Now to timestamp
// a record is allowed, because a task starts a commit only after a clock has shown that something is due.
func TestNoTaskReadsTheWallClock(t *testing.T) {
	t.Parallel()
	functions := map[string][]*ast.FuncDecl{}
	for _, dir := range []string{".", "provision", "rollout", "secrets"} {
		paths, err := filepath.Glob(filepath.Join(dir, "*.go"))
		must.Do(t, err)
		for _, path := range paths {
			if strings.HasSuffix(path, "_test.go") {
				continue
			}
			file, err := parser.ParseFile(token.NewFileSet(), path, nil, parser.SkipObjectResolution)
			must.Do(t, err)
			for _, d := range file.Decls {
				if f, ok := d.(*ast.FuncDecl); ok {
					functions[f.Name.Name] = append(functions[f.Name.Name], f)
				}
			}
		}
	}

	seen, reads := map[string]bool{}, map[string]bool{}
	var follow func(name, path string)
	follow = func(name, path string) {
		if seen[name] {
			return
		}
		seen[name] = true
		for _, f := range functions[name] {
			ast.Inspect(f.Body, func(n ast.Node) bool {
				switch n := n.(type) {
				case *ast.SelectorExpr: // a call, or a method as a value
					if ofReceiver(f, n) {
						follow(n.Sel.Name, path+" > "+n.Sel.Name)
					}
				case *ast.CallExpr:
					if plain, ok := n.Fun.(*ast.Ident); ok {
						follow(plain.Name, path+" > "+plain.Name)
					}
					if readsWallClock(n) {
						reads[name] = true
						if mayReadWallClock[name] == "" {
							t.Errorf("%s reads the wall clock: use Clock.Confirmed, or give a reason in mayReadWallClock", path)
						}
					}
				}
				return true
			})
		}
	}

	follow("tasks", "tasks")
	for name := range mayReadWallClock {
		if !reads[name] {
			t.Errorf("no task reads the wall clock in %s: delete its reason", name)
		}
	}
}

// ofReceiver reports whether the selector s starts with the receiver of the method f.
func ofReceiver(f *ast.FuncDecl, s *ast.SelectorExpr) bool {
	if inner, ok := s.X.(*ast.SelectorExpr); ok {
		return inner.Sel.Name != "Store" && inner.Sel.Name != "Source" && ofReceiver(f, inner)
	}
	first, ok := s.X.(*ast.Ident)
	return ok && f.Recv != nil && len(f.Recv.List[0].Names) == 1 && f.Recv.List[0].Names[0].Name == first.Name
}

func readsWallClock(call *ast.CallExpr) bool {
	f, ok := call.Fun.(*ast.SelectorExpr)
	if !ok {
		return false
	}
	switch f.Sel.Name {
	case "Now", "now", "WriteTime", "Since", "Until", "Read":
		return f.Sel.Name != "Read" || len(call.Args) == 0 // Clock.Read, which has no arguments, also returns the wall clock
	}
	return false
}
