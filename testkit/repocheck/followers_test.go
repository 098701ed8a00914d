package repocheck_test

import (
	"go/ast"
	"go/types"
	"regexp"
	"testing"
	"testing/fstest"

	"github.com/iapmesh/iapmesh/internal/feature"
	"github.com/iapmesh/iapmesh/testkit/must"
)

// seesFullRecords matches the code that runs on control nodes, or gets node records from their API.
var seesFullRecords = regexp.MustCompile(`^(cmd/|node/(bootstrap|console|control)/|node/control(_\w+)?\.go$|` +
	`node/state/migrate/floor\.go$)`)

// readsOtherFeatures matches the files that only copy a node's features, or use another list of features.
var readsOtherFeatures = regexp.MustCompile(`^(cluster/enroll/nodestatus|node/identity/format|` +
	`cluster/fleet/report/report|node/state/(codec|format|problem))\.go$`)

// checkFeatureReaders finds code that may run on a follower and depends on a feature name that followers do
// not receive. Such code may ask only whether a list is empty, or contains a constant that is not hidden.
func checkFeatureReaders(t tree) (findings []string) {
	constants := topLevelStrings(t)
	for src := range t.all {
		if seesFullRecords.MatchString(src.path) || readsOtherFeatures.MatchString(src.path) {
			continue
		}

		ast.Inspect(src.file, func(n ast.Node) bool {
			if call, ok := n.(*ast.CallExpr); ok && isSafeFeatureQuery(call, constants) {
				return false
			}
			if s, ok := n.(*ast.SelectorExpr); ok && namesFeatures(s) {
				findings = append(findings, src.at(s.Pos())+": followers do not receive all features of a node: "+
					"use slices.Contains with a constant that feature.HiddenFromFollowers does not list")
			}
			return true
		})
	}
	return findings
}

// namesFeatures reports whether a selector may be a node's features.
func namesFeatures(s *ast.SelectorExpr) bool {
	return s.Sel.Name == "Features" || s.Sel.Name == "GetFeatures"
}

func isSafeFeatureQuery(call *ast.CallExpr, constants map[string]string) bool {
	if len(call.Args) == 0 {
		return false
	}
	list := call.Args[0]
	if getter, ok := list.(*ast.CallExpr); ok {
		list = getter.Fun
	}
	if s, ok := list.(*ast.SelectorExpr); !ok || !namesFeatures(s) {
		return false
	}

	switch types.ExprString(call.Fun) {
	case "len", "feature.BelowFloor": // package feature tests that followers receive the floor's marker
		return true
	case "slices.Contains":
		name, known := constants[types.ExprString(call.Args[1])]
		return known && !feature.HiddenFromFollowers(name)
	}
	return false
}

func TestFollowerCodeUsesOnlyFeatureNamesSentToFollowers(t *testing.T) {
	t.Parallel()
	for _, finding := range checkFeatureReaders(readProduct(t)) {
		t.Error(finding)
	}
}

func TestCheckFeatureReadersDetectsViolations(t *testing.T) {
	t.Parallel()
	const constants = `package feature; const Relay = "relay"; const Devices = "devices"`
	tests := map[string]struct {
		file, expression string
		want             int
	}{
		"a name that is sent":  {"node/proxy/a.go", "slices.Contains(n.Features, feature.Relay)", 0},
		"an empty list":        {"node/proxy/a.go", "len(n.Features) == 0", 0},
		"on a control node":    {"node/control/a.go", "slices.Contains(n.Features, feature.Devices)", 0},
		"a hidden name":        {"node/proxy/a.go", "slices.Contains(n.Features, feature.Devices)", 1},
		"through the getter":   {"audit/a.go", "slices.Contains(n.GetFeatures(), feature.Devices)", 1},
		"a name in a variable": {"node/a.go", "slices.Contains(n.Features, name)", 1},
		"the whole list":       {"node/a.go", "feature.Missing(inUse, n.Features)", 1},
	}

	for name, test := range tests {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			planted := must.Get(readTree(fstest.MapFS{
				"internal/feature/a.go": {Data: []byte(constants)},
				test.file:               {Data: []byte("package p; var a = " + test.expression)},
			}))
			if got := checkFeatureReaders(planted); len(got) != test.want {
				t.Errorf("%d findings, want %d: %q", len(got), test.want, got)
			}
		})
	}
}
