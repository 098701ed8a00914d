package rpctable

import (
	"fmt"
	"path"
	"strings"
	"testing"

	"google.golang.org/protobuf/reflect/protoreflect"
	"google.golang.org/protobuf/reflect/protoregistry"

	_ "github.com/iapmesh/iapmesh/proto/iapmesh/v1" // registers the descriptors
)

func TestEveryRPCIsListedInTable(t *testing.T) {
	t.Parallel()

	declared := map[string]bool{}
	protoregistry.GlobalFiles.RangeFilesByPackage("iapmesh.v1", func(file protoreflect.FileDescriptor) bool {
		for i := range file.Services().Len() {
			service := file.Services().Get(i)
			for j := range service.Methods().Len() {
				declared[fmt.Sprintf("/%s/%s", service.FullName(), service.Methods().Get(j).Name())] = true
			}
		}
		return true
	})

	for method := range declared {
		if _, ok := Of(method); !ok {
			t.Errorf("%s has no row: add one to rows.go", method)
		}
	}
	for method := range All() {
		if !declared[method] {
			t.Errorf("%s has a row, but is not declared in proto/", method)
		}
	}
	if len(table) != len(rows()) {
		t.Errorf("the table has %d rows for %d methods: remove the duplicate", len(table), len(rows()))
	}
}

func TestUnknownMethodIsGrantedNothing(t *testing.T) {
	t.Parallel()
	for _, method := range []string{"", "Renew", "MeshService/Renew", "/iapmesh.v1.NewService/Renew"} {
		if row, ok := Of(method); ok || row != (Row{}) {
			t.Errorf("Of(%q) = %+v, %v; want an empty row and false", method, row, ok)
		}
	}
}

// Forgetting Mutates is the unsafe mistake, so a read-only RPC whose name does not start with a read verb
// must be listed here.
func TestEveryRPCIsMarkedMutatingUnlessReadOnly(t *testing.T) {
	t.Parallel()
	otherReads := map[string]bool{"BeforeVote": true, "AnnounceRestore": true, "Diagnose": true,
		"ExportSignIns": true, "Follow": true, "Locate": true, "MembershipStatus": true, "Query": true,
		"Save": true, "Summarize": true, "TestWebhook": true}

	for method, row := range All() {
		name := path.Base(method)
		reads := otherReads[name]
		for _, verb := range []string{"Get", "List", "Watch", "Check", "Fetch", "Read", "Preview", "Probe"} {
			reads = reads || strings.HasPrefix(name, verb)
		}

		if row.Mutates == reads {
			t.Errorf("%s: Mutates = %v, want true unless the name marks the RPC as read-only", method, row.Mutates)
		}
	}
}
