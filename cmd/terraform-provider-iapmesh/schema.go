package main

import (
	"encoding"
	"reflect"
	"strings"

	"github.com/hashicorp/terraform-plugin-framework/attr"
	"github.com/hashicorp/terraform-plugin-framework/resource/schema"
	"github.com/hashicorp/terraform-plugin-framework/resource/schema/stringdefault"
	"github.com/hashicorp/terraform-plugin-framework/types"

	"github.com/iapmesh/iapmesh/node/resource"
	"github.com/iapmesh/iapmesh/policy"
)

const settingsName = "mesh"

// schemaOf derives the Terraform schema of a kind from its struct, with one attribute per field under the
// same name. The kind field is omitted, because the resource type implies it.
func schemaOf(kind string) schema.Schema {
	spec, err := resource.NewSpec(kind)
	if err != nil {
		panic(err) // unreachable: a test builds every schema
	}

	s := schemas{describe(kind)}
	attributes := s.attributes(reflect.TypeOf(spec).Elem(), "")
	name := schema.StringAttribute{
		Required: true,
		MarkdownDescription: "1 to 63 characters: a-z, 0-9, `-` and `.`. Changing the name renames the " +
			"resource atomically",
	}

	if kind == "Settings" { // Settings is a singleton
		name.Required, name.Optional, name.Computed, name.Default = false, true, true,
			stringdefault.StaticString(settingsName)
		name.MarkdownDescription = "always `" + settingsName + "`"
	}

	attributes["name"] = name
	return schema.Schema{MarkdownDescription: about(kind), Attributes: attributes}
}

type schemas struct{ fields map[string]field }

func (s schemas) attributes(t reflect.Type, at string) map[string]schema.Attribute {
	out := map[string]schema.Attribute{}
	for f := range t.Fields() {
		name, options, _ := strings.Cut(f.Tag.Get("json"), ",")
		if name == "" || name == "-" || name == "kind" {
			continue
		}
		path := strings.TrimPrefix(at+"."+name, ".")
		described := s.fields[path]
		required := !strings.Contains(options, "omit") &&
			// A documented default of "none" means that the field is required whenever its optional parent is set.
			(described.defaultText == "required" || described.defaultText == "none")
		out[name] = s.attribute(f.Type, path, required, described.text())
	}
	return out
}

func (s schemas) attribute(t reflect.Type, path string, required bool, text string) schema.Attribute {
	if t.Kind() == reflect.Pointer {
		t = t.Elem()
	}

	computed := !required && !strings.ContainsAny(path, ".[") // see canBeEmpty
	switch {
	case isText(t):
		return schema.StringAttribute{Required: required, Optional: !required, MarkdownDescription: text}
	case t.Kind() == reflect.Bool:
		return schema.BoolAttribute{Required: required, Optional: !required, Computed: computed,
			MarkdownDescription: text}
	case t.Kind() == reflect.Int, t.Kind() == reflect.Int64:
		return schema.Int64Attribute{Required: required, Optional: !required, MarkdownDescription: text}
	case t.Kind() == reflect.Struct:
		return schema.SingleNestedAttribute{Required: required, Optional: !required, MarkdownDescription: text,
			Attributes: s.attributes(t, path)}
	case t.Kind() == reflect.Slice && t.Elem().Kind() == reflect.Struct:
		below := path + "[]"
		if t.Elem() == reflect.TypeFor[policy.Item]() {
			below = "items"
		}
		return schema.ListNestedAttribute{Required: required, Optional: !required, Computed: computed,
			MarkdownDescription: text,
			NestedObject:        schema.NestedAttributeObject{Attributes: s.attributes(t.Elem(), below)}}
	case t.Kind() == reflect.Slice:
		return schema.ListAttribute{Required: required, Optional: !required, Computed: computed,
			MarkdownDescription: text,
			ElementType:         element(t.Elem())}
	case t.Kind() == reflect.Map:
		return schema.MapAttribute{Required: required, Optional: !required, Computed: computed,
			MarkdownDescription: text,
			ElementType:         element(t.Elem())}
	}
	panic(path + ": no attribute for " + t.String()) // unreachable: a test builds every schema
}

// element returns the Terraform type for the elements of a list or map.
func element(t reflect.Type) attr.Type {
	if t.Kind() == reflect.Slice {
		return types.ListType{ElemType: element(t.Elem())}
	}
	if !isText(t) {
		panic("no element for " + t.String())
	}
	return types.StringType
}

// isText reports whether values of type t are written as strings, as durations are.
func isText(t reflect.Type) bool {
	return t.Kind() == reflect.String ||
		reflect.PointerTo(t).Implements(reflect.TypeFor[encoding.TextUnmarshaler]())
}
