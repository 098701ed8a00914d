package docs_test

import (
	"os"
	"reflect"
	"slices"
	"strings"
	"testing"

	"github.com/google/go-cmp/cmp"

	"github.com/iapmesh/iapmesh/node"
)

// The Terraform modules reject any node.yaml key that is not in their list, so the list must be complete.
func TestTerraformModulesListEveryNodeYAMLKey(t *testing.T) {
	t.Parallel()
	const file, levels = "../deploy/terraform/modules/node-keys/node-keys.txt", 5
	want := keysBelow(reflect.TypeFor[node.Config](), "")
	for _, path := range want {
		if strings.Count(path, ".") > levels {
			t.Errorf("%s is nested deeper than the module's main.tf supports; add one more level there", path)
		}
	}

	slices.Sort(want)
	text, err := os.ReadFile(file)
	if err != nil {
		t.Fatal(err)
	}
	if diff := cmp.Diff(strings.Fields(string(text)), want); diff != "" {
		t.Errorf("%s: remove (-) and add (+) these lines:\n%s", file, diff)
	}
}

// keysBelow lists the keys at all levels, such as ".audit" and ".audit.export.name".
func keysBelow(t reflect.Type, at string) (keys []string) {
	switch t.Kind() {
	case reflect.Pointer, reflect.Slice:
		return keysBelow(t.Elem(), at)
	case reflect.Struct:
		for f := range t.Fields() {
			name, _, _ := strings.Cut(f.Tag.Get("yaml"), ",")
			if name != "" && name != "-" && !refusedText(t, at, name) {
				keys = append(append(keys, at+"."+name), keysBelow(f.Type, at+"."+name)...)
			}
		}
	}
	return keys
}

// refusedText reports whether a field is a credential's inline text, which is only allowed for join.key.
func refusedText(t reflect.Type, at, name string) bool {
	return t == reflect.TypeFor[node.Credential]() && name == "text" && !strings.HasSuffix(at, "join.key")
}
