package main

import (
	"bytes"
	"encoding/json"
	"math/big"
	"reflect"

	"github.com/hashicorp/terraform-plugin-go/tftypes"

	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/node/resource"
)

// documentOf parses a Terraform value with the same rules as a document in mesh.yaml. The value must be fully
// known.
func documentOf(kind string, v tftypes.Value) (resource.Document, error) {
	return parseValue(resource.Parse, kind, v)
}

// storedDocumentOf is like documentOf, for a value that may come from the state. It accepts what an earlier
// version applied and this version refuses in a configuration.
func storedDocumentOf(kind string, v tftypes.Value) (resource.Document, error) {
	return parseValue(resource.ParseStored, kind, v)
}

func parseValue(
	parse func(file string, data []byte) ([]resource.Document, error), kind string, v tftypes.Value,
) (resource.Document, error) {
	body, err := textOf(kind, v)
	if err != nil {
		return resource.Document{}, err
	}

	docs, err := parse(terraformSource, body) // JSON is valid YAML
	if err != nil {
		return resource.Document{}, err
	}
	docs[0].Source = terraformSource
	return docs[0], nil
}

// textOf returns a resource as JSON, with its values as the user has written them.
func textOf(kind string, v tftypes.Value) ([]byte, error) {
	fields, err := plain(v)
	if err != nil {
		return nil, err
	}
	object, ok := fields.(map[string]any)
	if !ok {
		return nil, fault.New(fault.Internal, "%s: not an object", kind)
	}
	object["kind"] = kind
	if kind == "Settings" && object["name"] == nil {
		object["name"] = settingsName // the schema's default is not in the configuration
	}

	body, err := json.Marshal(object)
	if err != nil {
		return nil, fault.New(fault.Internal, "%s: %w", kind, err)
	}
	return body, nil
}

// plain converts a Terraform value to the generic types of encoding/json. Null and unknown values are
// omitted, except that an unknown object in a list becomes an empty object, so that later elements keep their
// index.
func plain(v tftypes.Value) (any, error) {
	switch {
	case !v.IsKnown() && v.Type().Is(tftypes.Object{}):
		return map[string]any{}, nil
	case v.IsNull():
		return nil, nil
	}

	var err error
	switch t := v.Type(); {
	case t.Is(tftypes.String):
		var s string
		err = v.As(&s)
		return s, err
	case t.Is(tftypes.Bool):
		var b bool
		err = v.As(&b)
		return b, err
	case t.Is(tftypes.Number):
		n := new(big.Float)
		err = v.As(&n)
		return json.Number(n.Text('f', -1)), err
	case t.Is(tftypes.List{}):
		var list []tftypes.Value
		err = v.As(&list)
		out := make([]any, 0, len(list))
		for _, item := range list {
			if !item.IsKnown() && !item.Type().Is(tftypes.Object{}) {
				continue
			}
			got, err := plain(item)
			if err != nil {
				return nil, err
			}
			out = append(out, got)
		}
		return out, err
	}

	var fields map[string]tftypes.Value
	if err := v.As(&fields); err != nil {
		return nil, err
	}
	out := map[string]any{}
	for name, f := range fields {
		if f.IsNull() || !f.IsKnown() {
			continue
		}
		if out[name], err = plain(f); err != nil {
			return nil, err
		}
	}
	return out, nil
}

// decode decodes a resource's canonical JSON into a map.
func decode(spec []byte) (out map[string]any, err error) {
	d := json.NewDecoder(bytes.NewReader(spec))
	d.UseNumber()
	err = d.Decode(&out)
	return out, err
}

// valueOf converts the result of decode to a Terraform value of type t.
func valueOf(t tftypes.Type, got any) (tftypes.Value, error) {
	if got == nil {
		return tftypes.NewValue(t, nil), nil
	}

	switch t := t.(type) {
	case tftypes.Object:
		fields, _ := got.(map[string]any)
		out := map[string]tftypes.Value{}
		for name, at := range t.AttributeTypes {
			f := fields[name]
			if f == "" { // the mesh writes some unset fields as empty strings
				f = nil
			}
			v, err := valueOf(at, f)
			if err != nil {
				return v, err
			}
			out[name] = v
		}
		for name := range fields {
			if _, known := t.AttributeTypes[name]; !known && name != "kind" {
				return tftypes.Value{}, fault.New(fault.Invalid, "the mesh has a field %q that this version of the "+
					"provider does not know: install the provider version that matches the mesh", name)
			}
		}
		return tftypes.NewValue(t, out), nil
	case tftypes.Map:
		fields, _ := got.(map[string]any)
		out := map[string]tftypes.Value{}
		for name, f := range fields {
			v, err := valueOf(t.ElementType, f)
			if err != nil {
				return v, err
			}
			out[name] = v
		}
		return tftypes.NewValue(t, out), nil
	case tftypes.List:
		list, _ := got.([]any)
		out := make([]tftypes.Value, len(list))
		for i := range list {
			v, err := valueOf(t.ElementType, list[i])
			if err != nil {
				return v, err
			}
			out[i] = v
		}
		return tftypes.NewValue(t, out), nil
	}

	if n, ok := got.(json.Number); ok {
		f, _, err := big.ParseFloat(n.String(), 10, 512, big.ToNearestEven)
		if err != nil {
			return tftypes.Value{}, err
		}
		got = f
	}

	if err := tftypes.ValidateValue(t, got); err != nil {
		return tftypes.Value{}, err
	}
	return tftypes.NewValue(t, got), nil
}

// spelling pairs a value as written with its meaning. The meaning is the resource's canonical JSON, which
// omits defaults and normalizes values such as 60m to 1h0m0s.
type spelling struct {
	value   tftypes.Value
	meaning map[string]any
}

// like returns the value of s, using the spelling from prior wherever the two are equivalent, so that a plan
// shows only real changes. This also covers a default that only one side omits, such as api = false.
func (s spelling) like(prior spelling) (tftypes.Value, error) {
	return tftypes.Transform(s.value, func(p *tftypes.AttributePath, v tftypes.Value) (tftypes.Value, error) {
		old := valueAt(prior.value, p)
		if old.Type() == nil || !reflect.DeepEqual(at(s.meaning, p), at(prior.meaning, p)) {
			return v, nil // new or changed
		}
		return old, nil
	})
}

func at(decoded map[string]any, p *tftypes.AttributePath) any {
	v, _, err := tftypes.WalkAttributePath(decoded, p)
	if err != nil {
		return nil // no value at this path
	}
	return v
}

func isLeaf(t tftypes.Type) bool {
	return t.Is(tftypes.String) || t.Is(tftypes.Bool) || t.Is(tftypes.Number)
}

// Unlike Terraform, the mesh does not distinguish api = false from an omitted api, or deny = [] from an
// omitted deny. An import cannot tell which form the configuration uses, so it stores false and [] in the
// state. These attributes are also computed, so a plan may keep those values if the configuration omits them.

// canBeEmpty reports whether false or an empty collection is equivalent to null at path p. This is true only
// for top-level attributes.
func canBeEmpty(p *tftypes.AttributePath, t tftypes.Type) bool {
	return len(p.Steps()) == 1 && (t.Is(tftypes.Bool) || t.Is(tftypes.List{}) || t.Is(tftypes.Map{}))
}

// withEmpty replaces the unset attributes of an imported value with false or an empty collection.
func withEmpty(v tftypes.Value) (tftypes.Value, error) {
	return tftypes.Transform(v, func(p *tftypes.AttributePath, v tftypes.Value) (tftypes.Value, error) {
		if v.IsNull() && canBeEmpty(p, v.Type()) {
			return empty(v.Type()), nil
		}
		return v, nil
	})
}

func empty(t tftypes.Type) tftypes.Value {
	switch {
	case t.Is(tftypes.Bool):
		return tftypes.NewValue(t, false)
	case t.Is(tftypes.List{}):
		return tftypes.NewValue(t, []tftypes.Value{})
	}
	return tftypes.NewValue(t, map[string]tftypes.Value{})
}

// valueAt returns the part of v at path p, or a null value if there is none.
func valueAt(v tftypes.Value, p *tftypes.AttributePath) tftypes.Value {
	found, _, err := tftypes.WalkAttributePath(v, p)
	if part, ok := found.(tftypes.Value); err == nil && ok {
		return part
	}
	return tftypes.Value{}
}
