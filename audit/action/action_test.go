package action_test

import (
	"go/ast"
	"go/parser"
	"go/token"
	"go/types"
	"io/fs"
	"os"
	"slices"
	"strings"
	"testing"

	"github.com/iapmesh/iapmesh/audit"
	"github.com/iapmesh/iapmesh/audit/action"
)

func TestEveryActionHasNameAndControlNodeRecordKind(t *testing.T) {
	t.Parallel()
	for _, a := range action.All() {
		row := a.Row()
		if by, _ := audit.WhoWrites(row.Kind); by != audit.ControlNodes || (row.Name == "") != (row.Kind == audit.KindJoin) {
			t.Errorf("action %d: the row is %+v, want a name and a kind that control nodes write", a, row)
		}
	}

	if none := action.Action(0).Row(); none.Effect != action.Grants {
		t.Errorf("effect of an action without a row = %d, want Grants, the strictest effect", none.Effect)
	}
}

// bypassCalls lists the methods that could change the mesh or record an action without txn.Writer.Act, each
// with the files that are allowed to call it.
var bypassCalls = map[string][]string{
	// These commit to an engine that no leader uses yet. engine.go only forwards its callers' commits.
	"Commit": {"control/found.go", "control/engine.go", "bootstrap/migrate.go", "engine.go",
		"state/migrate/floor.go", "state/migrate/store.go"}, // migrations write their own records
	"AdvanceEpoch": {"control/engine.go", "control/restore/restore.go", "bootstrap/engine.go"},
	// A refused join, a leadership transfer, the migration from 0.1 and ending a connection are not committed
	// through Act.
	"Note": {"control/provision/join.go", "control/transfer.go", "control.go",
		"connections/end.go"},
	"NoteOfRequest": nil,
}

func findBypassCalls(t *testing.T, name string, source []byte) (found []string) {
	t.Helper()
	file, err := parser.ParseFile(token.NewFileSet(), name, source, parser.SkipObjectResolution)
	if err != nil {
		t.Fatal(err)
	}

	ast.Inspect(file, func(n ast.Node) bool {
		call, ok := n.(*ast.CallExpr)
		if !ok || len(call.Args) < 2 || !strings.Contains(strings.ToLower(types.ExprString(call.Args[0])), "ctx") {
			return true
		}
		method, ok := call.Fun.(*ast.SelectorExpr)
		if !ok {
			return true
		}

		methodName := method.Sel.Name
		if allowed, listed := bypassCalls[methodName]; listed && !slices.Contains(allowed, name) {
			found = append(found, methodName)
		}
		return true
	})
	return found
}

// This test scans all the code that a node runs: the services, the leader's tasks and the console.
func TestNodeCodeCommitsChangesOnlyThroughAuditedWriter(t *testing.T) {
	t.Parallel()
	sample := "package p; func f() { s.Act(ctx, what, decide); s.Note(ctx, kind, by, nil); s.Store.Commit(t.Ctx, c) }"
	if found := findBypassCalls(t, "slip.go", []byte(sample)); len(found) != 2 {
		t.Fatalf("bypass calls found in the sample = %q, want 2", found)
	}

	node := os.DirFS("../../node")
	err := fs.WalkDir(node, ".", func(name string, _ fs.DirEntry, err error) error {
		if err != nil || !strings.HasSuffix(name, ".go") || strings.HasSuffix(name, "_test.go") ||
			strings.HasPrefix(name, "control/txn/") {
			return err
		}

		source, err := fs.ReadFile(node, name)
		if err != nil {
			return err
		}
		for _, methodName := range findBypassCalls(t, name, source) {
			t.Errorf("node/%s calls %s: use Act, so that the change is committed with its audit record", name, methodName)
		}
		return nil
	})
	if err != nil {
		t.Fatal(err)
	}
}
