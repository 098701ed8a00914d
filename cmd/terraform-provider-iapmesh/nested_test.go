package main

import (
	"slices"
	"strings"
	"testing"

	"github.com/hashicorp/terraform-plugin-go/tfprotov6"
	"github.com/hashicorp/terraform-plugin-go/tftypes"

	"github.com/iapmesh/iapmesh/node/resource"
)

// Terraform silently drops misspelled keys from an argument that has an object type.
func TestNoArgumentHasObjectType(t *testing.T) {
	t.Parallel()
	all, err := newServer().GetProviderSchema(t.Context(),
		&tfprotov6.GetProviderSchemaRequest{})
	if err != nil || len(all.Diagnostics) > 0 {
		t.Fatalf("GetProviderSchema: error %v, diagnostics %v; want neither", err, all.Diagnostics)
	}

	for _, schemas := range []map[string]*tfprotov6.Schema{
		{"provider": all.Provider}, all.ResourceSchemas, all.DataSourceSchemas, all.EphemeralResourceSchemas,
	} {
		for name, s := range schemas {
			for _, a := range s.Block.Attributes {
				if (a.Required || a.Optional) && strings.Contains(a.ValueType().String(), "tftypes.Object") {
					t.Errorf("%s: argument %s has an object type, so Terraform would drop misspelled keys", name, a.Name)
				}
			}
		}
	}
}

// withTypo returns one value for each object type nested in t, keyed by path. Each value has the unknown
// key "typo" in that object.
func withTypo(t tftypes.Type, at string) map[string]tftypes.Value {
	object := func(key string, v tftypes.Value) tftypes.Value {
		return tftypes.NewValue(tftypes.Object{AttributeTypes: map[string]tftypes.Type{key: v.Type()}},
			map[string]tftypes.Value{key: v})
	}

	out := map[string]tftypes.Value{}
	switch t := t.(type) {
	case tftypes.List:
		for path, v := range withTypo(t.ElementType, at+"[0]") {
			out[path] = tftypes.NewValue(tftypes.Tuple{ElementTypes: []tftypes.Type{v.Type()}}, []tftypes.Value{v})
		}
	case tftypes.Object:
		out[at] = object("typo", tftypes.NewValue(tftypes.String, "x"))
		for key, below := range t.AttributeTypes {
			for path, v := range withTypo(below, at+"."+key) {
				out[path] = object(key, v)
			}
		}
	}
	return out
}

func TestEveryObjectRefusesAnUnknownKey(t *testing.T) {
	t.Parallel()
	objects := 0
	for _, kind := range resource.Kinds() {
		for name, a := range schemaOf(kind).Attributes {
			for path, v := range withTypo(typeOf(a), name) {
				objects++
				for _, v := range []tftypes.Value{v, tftypes.NewValue(v.Type(), tftypes.UnknownValue)} {
					var c converter
					c.value(v, typeOf(a), keysOf(a), name)
					if !slices.ContainsFunc(c.problems,
						func(p error) bool { return strings.HasPrefix(p.Error(), path+`: unknown key "typo"`) }) {
						t.Errorf("%s: typo in %s (value known = %v): problems = %q, want an unknown key error",
							kind, path, v.IsKnown(), c.problems)
					}
				}
			}
		}
	}

	if objects == 0 {
		t.Error("the schemas contain no object attributes, want at least one to check")
	}
}

func TestConverterCoercesValuesLikeTerraform(t *testing.T) {
	t.Parallel()
	text, number, yes := tftypes.String, tftypes.Number, tftypes.NewValue(tftypes.Bool, true)
	for _, tc := range []struct{ from, want tftypes.Value }{
		{tftypes.NewValue(text, "2"), tftypes.NewValue(number, 2)},
		{tftypes.NewValue(number, 123456789012), tftypes.NewValue(text, "123456789012")},
		{tftypes.NewValue(text, "true"), yes},
		{yes, tftypes.NewValue(text, "true")},
		// A null result means that the conversion must be refused.
		{tftypes.NewValue(text, "yes"), tftypes.NewValue(tftypes.Bool, nil)},
		{tftypes.NewValue(number, 1), tftypes.NewValue(tftypes.Bool, nil)},
		{tftypes.NewValue(text, "two"), tftypes.NewValue(number, nil)},
		{tftypes.NewValue(text, "a"), tftypes.NewValue(tftypes.List{ElementType: text}, nil)},
		{empty(tftypes.List{ElementType: text}), tftypes.NewValue(text, nil)},
	} {
		var c converter
		got := c.value(tc.from, tc.want.Type(), nil, "x")
		if !got.Equal(tc.want) || len(c.problems) > 0 != tc.want.IsNull() {
			t.Errorf("convert %v = %v with problems %q, want %v (with problems only if null)",
				tc.from, got, c.problems, tc.want)
		}
	}
}
