package resource

import (
	"reflect"
	"slices"
	"strings"
	"testing"
)

// By default, only owners may set a new route field. This test makes the field's author confirm that, or
// add the field to editableFields.
func TestEveryRouteFieldIsEitherEditableOrOwnerOnly(t *testing.T) {
	t.Parallel()
	reserved := map[string]bool{}
	for _, fields := range map[string]string{
		"other applications would accept the assertion": "Assertion.audience",
		"other routes would lose the header":            "Assertion.headers",
		"selectors and Cedar policies trust them":       "Route.tags Route.sensitivity",
		"they reach other applications at one address":  "Route.host Route.request_headers Upstream.server_name",
		"they use secrets or the mesh's CAs": "Route.secret_headers Route.kubernetes Route.ssh Route.postgres " +
			"Route.mysql Upstream.client_certificate",
		"it lets OAuth clients obtain users' tokens": "Route.mcp",
		"they belong to those protocols": "Upstream.host_key Upstream.server Upstream.plaintext Item.tools " +
			"Item.accounts Item.servers",
		"owners decide on auditing, revocation and TLS": "Route.audit Route.max_staleness Route.on_stale " +
			"Upstream.verify Upstream.min_tls",
	} {
		for field := range strings.FieldsSeq(fields) {
			reserved[field] = true
		}
	}

	// Each field is set alone, within an otherwise empty route.
	route := reflect.ValueOf(&Route{})
	var walk func(v reflect.Value)
	walk = func(v reflect.Value) {
		for i := range v.NumField() {
			name := fieldName(v.Type().Field(i))
			if name == "" {
				continue
			}

			id, editable := v.Type().Name()+"."+name, slices.Contains(editableFields[v.Type()], name)
			if editable == reserved[id] {
				t.Errorf("%s must be in exactly one of editableFields and this test's list of reserved fields", id)
			}

			inner := fill(v.Field(i))
			switch {
			case editable && inner.Kind() == reflect.Map && inner.Type().Elem().Kind() != reflect.String:
				t.Errorf("%s is an editable map with non-string values, which checkFields cannot inspect", id)
			case editable && hasFields(inner.Type()):
				walk(inner)
			case hasFields(inner.Type()):
				fill(inner.Field(0))
			}

			var found Violations
			checkFields(&found, "", route)
			if editable != (len(found) == 0) {
				t.Errorf("%s: editable = %t, but checkFields reports %v; want Violations only for a field that is not editable",
					id, editable, found)
			}
			v.Field(i).SetZero()
		}
	}
	walk(route.Elem())
}

// fill sets v to a non-zero value, unless it is a struct, and returns the innermost element.
func fill(v reflect.Value) reflect.Value {
	switch v.Kind() {
	case reflect.Pointer:
		v.Set(reflect.New(v.Type().Elem()))
		return fill(v.Elem())
	case reflect.Slice:
		v.Set(reflect.MakeSlice(v.Type(), 1, 1))
		return fill(v.Index(0))
	case reflect.Map:
		v.Set(reflect.MakeMap(v.Type()))
		v.SetMapIndex(reflect.Zero(v.Type().Key()), reflect.Zero(v.Type().Elem()))
	case reflect.String:
		v.SetString("x")
	case reflect.Bool:
		v.SetBool(true)
	case reflect.Int, reflect.Int64:
		v.SetInt(1)
	}
	return v
}
