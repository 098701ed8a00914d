package control_test

import (
	"fmt"
	"os"
	"path/filepath"
	"regexp"
	"strings"
	"testing"

	"google.golang.org/protobuf/reflect/protoreflect"
	"google.golang.org/protobuf/reflect/protoregistry"

	"github.com/iapmesh/iapmesh/cluster/rpctable"
	"github.com/iapmesh/iapmesh/node/control"
)

// TestRPCCommentsMatchAuthorization keeps the API reference, which is generated from the comments in proto/,
// in line with the table that decides who can call an RPC and which node answers.
func TestRPCCommentsMatchAuthorization(t *testing.T) {
	t.Parallel()

	for _, service := range apiServices(t) {
		comment := protoComment(t, "service", service)
		internal := strings.HasPrefix(comment, string(service.Name())+" is internal.")

		for i := range service.Methods().Len() {
			rpc := service.Methods().Get(i)
			method := fmt.Sprintf("/%s/%s", service.FullName(), rpc.Name())
			comment := protoComment(t, "rpc", rpc)

			if internal != (control.RoleOf(method) == "") {
				t.Errorf("%s: needs either a role in rpctable or a service comment that begins \"%s is internal.\"",
					method, service.Name())
			} else if want := accessNote(method); !internal && !want.MatchString(comment) {
				t.Errorf("%s: the comment must match %s", method, want)
			}
		}
	}
}

// accessNote matches the last paragraph of an administrative RPC's comment.
func accessNote(method string) *regexp.Regexp {
	row, _ := rpctable.Of(method)
	requires := fmt.Sprintf("Requires the %s role", row.Role)
	if row.StoredProfile {
		requires += " and a stored profile"
	}

	node := "Only the leader"
	if row.AnsweredBy == rpctable.AnyNode {
		node = "Any (node|control node|aggregator)"
	}

	return regexp.MustCompile(requires + `\. ` + node + " answers")
}

func apiServices(t *testing.T) (services []protoreflect.ServiceDescriptor) {
	t.Helper()

	protoregistry.GlobalFiles.RangeFilesByPackage("iapmesh.v1", func(file protoreflect.FileDescriptor) bool {
		for i := range file.Services().Len() {
			services = append(services, file.Services().Get(i))
		}
		return true
	})
	if len(services) == 0 {
		t.Fatal("the package iapmesh.v1 has no services")
	}

	return services
}

// protoComment returns a declaration's comment on one line, and checks that it begins with the declared name.
// It reads the source, because compiled descriptors have no comments.
func protoComment(t *testing.T, keyword string, d protoreflect.Descriptor) string {
	t.Helper()

	source, err := os.ReadFile(filepath.Join("../../proto", d.ParentFile().Path()))
	if err != nil {
		t.Fatal(err)
	}

	var comment string
	declaration := regexp.MustCompile(fmt.Sprintf(`\n((?: *//.*\n)+) *%s %s\b`, keyword, d.Name()))
	if m := declaration.FindSubmatch(source); m != nil {
		comment = strings.Join(strings.Fields(strings.ReplaceAll(string(m[1]), "//", "")), " ")
	}
	if !strings.HasPrefix(comment, string(d.Name())+" ") {
		t.Errorf("%s: needs a comment that begins with %q", d.FullName(), d.Name())
	}

	return comment
}
