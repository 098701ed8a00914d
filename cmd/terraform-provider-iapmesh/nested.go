package main

import (
	"context"
	"fmt"
	"maps"
	"math/big"
	"slices"
	"strings"

	"github.com/hashicorp/terraform-plugin-framework/resource/schema"
	"github.com/hashicorp/terraform-plugin-go/tftypes"

	meshdiag "github.com/iapmesh/iapmesh/internal/diag"
	"github.com/iapmesh/iapmesh/internal/text/names"
)

// Terraform silently drops unknown keys of a nested attribute before the provider sees them. So the provider
// declares these attributes as dynamic, and this file performs Terraform's type conversion itself, rejecting
// unknown keys. See docs/decisions/0053-terraform-nested-attributes-are-dynamic.md.

// keys maps the attribute names of an object to their schemas.
type keys = map[string]schema.Attribute

// keysOf returns the keys of a nested object or list of objects. It returns nil for other attributes.
func keysOf(a schema.Attribute) keys {
	switch a := a.(type) {
	case schema.SingleNestedAttribute:
		return a.Attributes
	case schema.ListNestedAttribute:
		return a.NestedObject.Attributes
	}
	return nil
}

func typeOf(a schema.Attribute) tftypes.Type { return a.GetType().TerraformType(context.Background()) }

// withDynamic returns the schema that Terraform sees, in which nested attributes are dynamic.
func withDynamic(typed schema.Schema) schema.Schema {
	out := typed
	out.Attributes = maps.Clone(typed.Attributes)
	for name, a := range typed.Attributes {
		if keysOf(a) == nil {
			continue
		}

		text := "An object with these keys:"
		if typeOf(a).Is(tftypes.List{}) {
			text = "A list of objects with these keys:"
		} else if len(keysOf(a)) == 0 {
			text = "An object without keys."
		}
		if about := a.GetMarkdownDescription(); about != "" {
			text = about + ". " + text
		}

		// Mark optional attributes as computed. Otherwise, Terraform would not let the plan replace a null in the
		// configuration with a null of another type.
		out.Attributes[name] = schema.DynamicAttribute{Required: a.IsRequired(), Optional: a.IsOptional(),
			Computed: a.IsOptional(), MarkdownDescription: text + listKeys(keysOf(a), "")}
		out.Version = 1
	}
	return out
}

// listKeys formats keys as a Markdown list for the provider's documentation and for editors.
func listKeys(all keys, below string) string {
	var b strings.Builder
	for _, name := range slices.Sorted(maps.Keys(all)) {
		a := all[name]
		kind := typeName(typeOf(a))
		if a.IsRequired() {
			kind += ", required"
		}
		line := fmt.Sprintf("\n  - `%s%s` (%s) %s", below, name, kind, a.GetMarkdownDescription())
		b.WriteString(strings.TrimRight(line, " ") + listKeys(keysOf(a), below+name+"."))
	}
	return b.String()
}

// typeName returns the name of a type as it appears in the provider's documentation.
func typeName(t tftypes.Type) string {
	switch t := t.(type) {
	case tftypes.List:
		return "List of " + typeName(t.ElementType)
	case tftypes.Map:
		return "Map of " + typeName(t.ElementType)
	case tftypes.Object:
		return "Object"
	}
	if t.Is(tftypes.Bool) {
		return "Boolean"
	}
	return strings.TrimPrefix(t.String(), "tftypes.")
}

// converter converts values to the schema's types by Terraform's rules: a tuple or set converts to a list, a
// map to an object, and "2" to a number. Its errors never include a value, which may be sensitive.
type converter struct{ problems []error }

func (c *converter) bad(at, format string, args ...any) {
	c.problems = append(c.problems, meshdiag.FieldError(at, ": %s", fmt.Sprintf(format, args...)))
}

// value converts v to the type want, replacing invalid parts with null. known lists the valid keys of the
// objects in want.
func (c *converter) value(v tftypes.Value, want tftypes.Type, known keys, at string) tftypes.Value {
	if !v.IsKnown() {
		c.checkType(v.Type(), known, at)
		return tftypes.NewValue(want, tftypes.UnknownValue)
	}
	if v.IsNull() {
		return tftypes.NewValue(want, nil)
	}

	var items []tftypes.Value
	var fields map[string]tftypes.Value
	switch t := want.(type) {
	case tftypes.List:
		if v.As(&items) == nil {
			out := make([]tftypes.Value, len(items))
			for i, item := range items {
				out[i] = c.value(item, t.ElementType, known, fmt.Sprintf("%s[%d]", at, i))
			}
			return tftypes.NewValue(t, out)
		}
	case tftypes.Map:
		if v.As(&fields) == nil {
			out := map[string]tftypes.Value{}
			for name, f := range fields {
				out[name] = c.value(f, t.ElementType, nil, at+"."+name)
			}
			return tftypes.NewValue(t, out)
		}
	case tftypes.Object:
		if v.As(&fields) == nil {
			return c.object(fields, t, known, at)
		}
	default:
		if scalar := scalarOf(v, want); scalar != nil {
			return tftypes.NewValue(want, scalar)
		}
	}

	c.bad(at, "must be of type %s", typeName(want))
	return tftypes.NewValue(want, nil)
}

func (c *converter) object(
	fields map[string]tftypes.Value, want tftypes.Object, known keys, at string,
) tftypes.Value {
	for name := range fields {
		c.checkKey(name, known, at)
	}
	out := map[string]tftypes.Value{}
	for name, a := range known {
		f, given := fields[name]
		if !given {
			f = tftypes.NewValue(want.AttributeTypes[name], nil)
		}
		if f.IsNull() && a.IsRequired() {
			c.bad(at, "%s is required", name)
		}
		out[name] = c.value(f, want.AttributeTypes[name], keysOf(a), at+"."+name)
	}
	return tftypes.NewValue(want, out)
}

func (c *converter) checkKey(name string, known keys, at string) {
	if known[name] == nil {
		c.bad(at, "unknown key %.80q%s", name, names.Suggest(name, slices.Sorted(maps.Keys(known))))
	}
}

// checkType checks the keys of an unknown value, to the extent that its type reveals them.
func (c *converter) checkType(t tftypes.Type, known keys, at string) {
	if known == nil {
		return
	}

	switch t := t.(type) {
	case tftypes.List:
		c.checkType(t.ElementType, known, at+"[*]")
	case tftypes.Set:
		c.checkType(t.ElementType, known, at+"[*]")
	case tftypes.Tuple:
		for i, item := range t.ElementTypes {
			c.checkType(item, known, fmt.Sprintf("%s[%d]", at, i))
		}
	case tftypes.Object:
		for name, f := range t.AttributeTypes {
			c.checkKey(name, known, at)
			c.checkType(f, keysOf(known[name]), at+"."+name)
		}
	}
}

// scalarOf converts v to the string, bool or number type want, in the form that tftypes.NewValue accepts. It
// returns nil if v cannot be converted.
func scalarOf(v tftypes.Value, want tftypes.Type) any {
	if !isLeaf(v.Type()) || !v.Type().Is(want) && !v.Type().Is(tftypes.String) && !want.Is(tftypes.String) {
		return nil
	}

	got, err := plain(v)
	if err != nil {
		return nil
	}

	text := fmt.Sprint(got)
	switch {
	case want.Is(tftypes.String):
		return text
	case want.Is(tftypes.Number):
		if n, _, err := big.ParseFloat(text, 10, 512, big.ToNearestEven); err == nil && !n.IsInf() {
			return n
		}
	case text == "true", text == "1":
		return true
	case text == "false", text == "0":
		return false
	}
	return nil
}

// asWritten returns a typed value as a user would write it, without the unset keys that would clutter a plan.
func asWritten(v tftypes.Value) tftypes.Value {
	var items []tftypes.Value
	var fields map[string]tftypes.Value
	switch {
	case v.IsNull():
		return tftypes.NewValue(tftypes.DynamicPseudoType, nil)
	case v.As(&items) == nil:
		out, t := make([]tftypes.Value, len(items)), make([]tftypes.Type, len(items))
		for i, item := range items {
			out[i] = asWritten(item)
			t[i] = out[i].Type()
		}
		return tftypes.NewValue(tftypes.Tuple{ElementTypes: t}, out)
	case v.As(&fields) == nil:
		out, t := map[string]tftypes.Value{}, map[string]tftypes.Type{}
		for name, f := range fields {
			if !f.IsNull() {
				out[name] = asWritten(f)
				t[name] = out[name].Type()
			}
		}
		return tftypes.NewValue(tftypes.Object{AttributeTypes: t}, out)
	}
	return v
}

// typed converts a resource to the types of c.full. It also returns the sorted errors in its nested
// attributes.
func (c *configured) typed(v tftypes.Value) (tftypes.Value, []error) {
	var to converter
	out := maps.Clone(attributes(v))
	for name, a := range c.full.Attributes {
		if known := keysOf(a); known != nil {
			out[name] = to.value(out[name], c.fullType.AttributeTypes[name], known, name)
		}
	}
	slices.SortFunc(to.problems, func(a, b error) int { return strings.Compare(a.Error(), b.Error()) })
	return tftypes.NewValue(c.fullType, out), to.problems
}

// stateOf converts a typed resource to a Terraform state. Nested attributes that are unchanged keep their
// representation from prior, which may be null.
func (c *configured) stateOf(typed, prior tftypes.Value) tftypes.Value {
	var same map[string]tftypes.Value
	if !prior.IsNull() {
		old, _ := c.typed(prior)
		same = attributes(old)
	}
	out := maps.Clone(attributes(typed))
	for name, v := range out {
		switch {
		case keysOf(c.full.Attributes[name]) == nil:
		case !prior.IsNull() && v.Equal(same[name]):
			out[name] = attributes(prior)[name]
		default:
			out[name] = asWritten(v)
		}
	}
	return tftypes.NewValue(c.schema.Type().TerraformType(context.Background()), out)
}
