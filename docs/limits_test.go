package docs_test

import (
	"go/ast"
	"go/constant"
	"go/parser"
	"go/token"
	"path/filepath"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"testing"
	"time"
)

// In limits.md, each figure names its constant: 64 KiB <!-- policy.maxText -->.
var statedLimit = regexp.MustCompile(`(\d[\d,]*)(?: (\w+))? <!-- ([\w/-]+)\.(\w+) -->`)

func TestDocumentedLimitsMatchConstants(t *testing.T) {
	t.Parallel()
	units := map[string]int64{"": 1, "KiB": 1 << 10, "MiB": 1 << 20, "GiB": 1 << 30, "ms": int64(time.Millisecond),
		"s": int64(time.Second), "minutes": int64(time.Minute), "hour": int64(time.Hour), "hours": int64(time.Hour),
		"days": int64(24 * time.Hour)}
	text, all, stated := page(t, "limits.md"), sourceConstants{}, map[string]bool{}
	for _, m := range statedLimit.FindAllStringSubmatch(text, -1) {
		n, _ := strconv.ParseInt(strings.ReplaceAll(m[1], ",", ""), 10, 64)
		if code := all.value(t, m[3], ast.NewIdent(m[4])); code.String() != strconv.FormatInt(n*units[m[2]], 10) {
			t.Errorf("limits.md says %q, but the constant is %s", m[0], code)
		}
		stated[m[3]+"."+m[4]] = true
	}

	for line := range strings.Lines(text) {
		cells := strings.Split(line, " | ")
		if len(cells) > 2 {
			cells = cells[:len(cells)-1] // the last column says what happens at the limit
		}
		for _, limit := range cells[1:] {
			if strings.ContainsAny(statedLimit.ReplaceAllString(limit, ""), "0123456789") {
				t.Errorf("limits.md: each figure needs the name of its constant: %s", limit)
			}
		}
	}

	// Administrators run into these limits during an outage or a large rollout, so the page must list them.
	for _, name := range []string{"node/denial.maxPerAdmin", "cluster/enroll.perSource", "cluster/enroll.perKey"} {
		if !stated[name] {
			t.Errorf("limits.md lacks %s", name)
		}
	}

	// The packages checked below limit what administrators can write. The following limits are exempt because
	// they are internal, or are stated in the field's reference or in its validation error.
	exempt := []string{"policy.maxProblems", "policy.maxNames", "policy.maxNearest", "policy.maxPath",
		"node/resource.maxIconText", "policy.maxIDInName", "policy.maxRemedy", "policy.maxAllCases",
		"node/resource.maxRequesterCombinations", "node/resource.MaxViolations",
		"node/control/secrets.maxNamedGone", "node/resource.MaxRedirectURI", "node/resource.MaxTokenLife",
		"node/resource.maxAccountClaims", "node/resource.maxApprovals", "node/resource.maxApproverMFA",
		"node/resource.maxConsoleMFA", "node/resource.maxGroupsOfRole", "node/resource.maxMisspelt",
		"node/resource.maxNamed", "node/resource.maxRate", "node/resource.maxSeparator",
		"node/resource.maxTogether", "policy.maxAccessSteps", "policy.maxCallers", "policy.maxCases",
		"policy.maxCheckedGroups", "policy.maxClasses", "policy.maxComparedUsers", "policy.maxListed",
		"policy.maxName", "policy.maxSteps", "policy.maxSubsets", "policy.maxTestsText",
		"policy.maxVoidSteps", "policy.maxVoidValues"}
	for _, dir := range []string{"policy", "node/resource", "node/control/secrets"} {
		for name := range all.of(t, dir) {
			if full := dir + "." + name; strings.EqualFold(name[:min(3, len(name))], "max") && !stated[full] &&
				!slices.Contains(exempt, full) {
				t.Errorf("limits.md lacks %s", full)
			}
		}
	}
}

// sourceConstants caches the expressions of all constants, exported or not, by directory and name.
type sourceConstants map[string]map[string]ast.Expr

func (s sourceConstants) of(t *testing.T, dir string) map[string]ast.Expr {
	t.Helper()
	if s[dir] != nil {
		return s[dir]
	}

	s[dir] = map[string]ast.Expr{}
	files, _ := filepath.Glob(filepath.Join("..", dir, "*.go")) // the pattern is valid
	for _, name := range slices.DeleteFunc(files, func(f string) bool { return strings.HasSuffix(f, "_test.go") }) {
		file, err := parser.ParseFile(token.NewFileSet(), name, nil, parser.SkipObjectResolution)
		if err != nil {
			t.Fatal(err)
		}
		for _, decl := range file.Decls {
			if group, ok := decl.(*ast.GenDecl); ok && group.Tok == token.CONST {
				for _, spec := range group.Specs {
					for i, value := range spec.(*ast.ValueSpec).Values {
						s[dir][spec.(*ast.ValueSpec).Names[i].Name] = value
					}
				}
			}
		}
	}
	return s[dir]
}

// value evaluates a constant expression. It returns an unknown value for a constant that does not exist.
func (s sourceConstants) value(t *testing.T, dir string, e ast.Expr) constant.Value {
	t.Helper()
	switch e := e.(type) {
	case *ast.BasicLit:
		return constant.MakeFromLiteral(e.Value, e.Kind, 0)
	case *ast.ParenExpr:
		return s.value(t, dir, e.X)
	case *ast.Ident:
		return s.value(t, dir, s.of(t, dir)[e.Name])
	case *ast.SelectorExpr:
		units := map[string]time.Duration{"Millisecond": time.Millisecond, "Second": time.Second,
			"Minute": time.Minute, "Hour": time.Hour}
		return constant.MakeInt64(int64(units[e.Sel.Name]))
	case *ast.BinaryExpr:
		x, y := s.value(t, dir, e.X), s.value(t, dir, e.Y)
		if bits, ok := constant.Uint64Val(y); ok && e.Op == token.SHL {
			return constant.Shift(x, e.Op, uint(bits))
		}
		return constant.BinaryOp(x, e.Op, y)
	}
	return constant.MakeUnknown()
}
