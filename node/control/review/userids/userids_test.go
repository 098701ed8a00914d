package userids_test

import (
	"reflect"
	"slices"
	"strings"
	"testing"

	"github.com/iapmesh/iapmesh/node/control/review/userids"
	"github.com/iapmesh/iapmesh/node/resource"
)

// The warnings that this package produces need a leader, so they are tested in node/control.

func TestEffectsTableCoversEveryIdentityProviderField(t *testing.T) {
	t.Parallel()
	count := 0

	var walk func(path string, of reflect.Type)
	walk = func(path string, of reflect.Type) {
		if of.Kind() == reflect.Pointer {
			of = of.Elem()
		}
		if of.Kind() != reflect.Struct {
			count++
			if !userids.HasEffect(path) {
				t.Errorf("%s: can it change the ids or addresses of users? Add a row to effects in settings.go", path)
			}
			return
		}

		for i := range of.NumField() {
			if field := of.Field(i); field.IsExported() {
				name, _, _ := strings.Cut(field.Tag.Get("json"), ",")
				walk(strings.TrimPrefix(path+"."+name, "."), field.Type)
			}
		}
	}

	walk("", reflect.TypeFor[resource.IdentityProvider]())
	if count != userids.Effects() {
		t.Errorf("IdentityProvider has %d fields, but the effects table has %d rows, want one row per field",
			count, userids.Effects())
	}
}

func TestDeniedByFindsUsersThatPolicyExcludes(t *testing.T) {
	t.Parallel()
	const all, eve = "(principal, action, resource) ", `User::"corp/eve"`
	for cedar, want := range map[string]bool{
		"forbid (principal == " + eve + ", action, resource);":            true,
		"permit (principal == " + eve + ", action, resource);":            false,
		"forbid " + all + "when { true && principal in [" + eve + "] };":  true,
		"forbid " + all + "unless { principal == " + eve + " };":          false,
		"forbid " + all + "when { principal != " + eve + " };":            false,
		"permit " + all + "when { principal == " + eve + " };":            false,
		"permit " + all + "unless { false || principal == " + eve + " };": true,
		"permit " + all + "when { principal != " + eve + " };":            true,
		"permit " + all + "when { !(principal == " + eve + ") };":         true,
	} {
		if got := userids.DeniedBy(&resource.Policy{Cedar: cedar}); slices.Contains(got, "corp/eve") != want {
			t.Errorf("DeniedBy(%s) = %q, want corp/eve included = %v", cedar, got, want)
		}
	}
}
