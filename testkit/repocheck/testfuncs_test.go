package repocheck_test

import (
	"go/ast"
	"go/build/constraint"
	"go/types"
	"regexp"
	"slices"
	"strings"
)

const harnessDir = "e2e/internal/harness"

// testFunc is a top-level test, fuzz target or example, with the conditions under which it runs.
type testFunc struct {
	dir, name  string
	constraint constraint.Expr // from the file's go:build line, or nil
	mark       string          // the function of package tier that the test calls, if any
	gates      [][]string      // the test skips itself unless one environment variable of each list is set
	usesShort  bool
}

var (
	testName     = regexp.MustCompile(`^(Test|Fuzz|Example)`)
	variableName = regexp.MustCompile(`^"([A-Z]+_[A-Z0-9_]+)"$`)
)

func findTests(t tree) (tests []testFunc) {
	funcs := map[string]*ast.FuncDecl{} // by directory and name, as in "node.TestJoinEnrollsNode"
	for src := range t.all {
		for _, decl := range src.file.Decls {
			fn, ok := decl.(*ast.FuncDecl)
			if !ok || fn.Recv != nil || !src.test && src.dir != harnessDir {
				continue
			}

			name := fn.Name.Name
			funcs[src.dir+"."+name] = fn
			if src.test && testName.MatchString(name) && name != "TestMain" {
				tests = append(tests, testFunc{dir: src.dir, name: name, constraint: buildConstraint(src.file)})
			}
		}
	}

	for i := range tests {
		tests[i].findConditions(funcs)
	}
	return tests
}

// findConditions scans the test and the helper functions that it calls. A function counts as a gate if it
// calls Skip, and an environment variable is named before that call or in the function's arguments.
func (test *testFunc) findConditions(funcs map[string]*ast.FuncDecl) {
	seen := map[*ast.FuncDecl]bool{}

	var visit func(dir, name string, variables []string)
	visit = func(dir, name string, variables []string) {
		fn := funcs[dir+"."+name]
		if fn == nil || seen[fn] {
			return
		}
		seen[fn] = true

		for node := range ast.Preorder(fn) {
			call, ok := node.(*ast.CallExpr)
			if !ok {
				continue
			}

			switch callee := types.ExprString(call.Fun); callee {
			case "tier.Long", "tier.LongWithoutRace":
				test.mark = strings.TrimPrefix(callee, "tier.")
			case "testing.Short":
				test.usesShort = true
			case "os.Getenv", "os.LookupEnv":
				variables = append(variables, variablesIn(call)...)
			case "t.Skip", "t.Skipf", "t.SkipNow":
				if len(variables) > 0 {
					test.gates = append(test.gates, slices.Clone(variables))
				}
			default:
				if helper, ok := strings.CutPrefix(callee, "harness."); ok {
					visit(harnessDir, helper, variablesIn(call))
				} else {
					visit(dir, callee, variablesIn(call))
				}
			}
		}
	}

	visit(test.dir, test.name, nil)
}

// variablesIn returns the arguments that look like names of environment variables.
func variablesIn(call *ast.CallExpr) (variables []string) {
	for _, arg := range call.Args {
		found := variableName.FindStringSubmatch(types.ExprString(arg))
		if found != nil && found[1] != "GITHUB_ACTIONS" { // that variable disables tests
			variables = append(variables, found[1])
		}
	}
	return variables
}

func buildConstraint(file *ast.File) constraint.Expr {
	if len(file.Comments) == 0 {
		return nil
	}

	expr, _ := constraint.Parse(file.Comments[0].List[0].Text) // nil for an ordinary comment
	return expr
}
