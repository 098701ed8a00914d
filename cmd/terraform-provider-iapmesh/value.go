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

// documentOf reads a value of Terraform as the mesh reads a document of mesh.yaml, with the same rules. The
// value must be fully known.
func documentOf(kind string, v tftypes.Value) (resource.Document, error) {
	body, err := textOf(kind, v)
	if err != nil {
		return resource.Document{}, err
	}

	docs, err := resource.Parse(terraformSource, body) // JSON is YAML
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

// plain is a value as encoding/json knows it. Attributes that are null are left out, and so is what is not
// known yet. An unknown object is empty, so that those after it in a list keep their index.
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

// decode reads the JSON of a resource, as the mesh writes it.
func decode(spec []byte) (out map[string]any, err error) {
	d := json.NewDecoder(bytes.NewReader(spec))
	d.UseNumber()
	err = d.Decode(&out)
	return out, err
}

// valueOf turns what decode returned into a value of Terraform.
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
			if f == "" { // the mesh writes some fields that are not set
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

// spelling is a value, and what it means: the JSON of the resource as the mesh has it, without defaults and
// with 60m as 1h0m0s.
type spelling struct {
	value   tftypes.Value
	meaning map[string]any
}

// like returns the value of s, but spelled like prior wherever both mean the same, so that a plan shows only
// what changes. This includes what one of them leaves out, such as api = false.
func (s spelling) like(prior spelling) (tftypes.Value, error) {
	return tftypes.Transform(s.value, func(p *tftypes.AttributePath, v tftypes.Value) (tftypes.Value, error) {
		old := valueAt(prior.value, p)
		if old.Type() == nil || !reflect.DeepEqual(at(s.meaning, p), at(prior.meaning, p)) {
			return v, nil // it is new
		}
		return old, nil
	})
}

func at(meaning map[string]any, p *tftypes.AttributePath) any {
	v, _, err := tftypes.WalkAttributePath(meaning, p)
	if err != nil {
		return nil // it is absent
	}
	return v
}

func isLeaf(t tftypes.Type) bool {
	return t.Is(tftypes.String) || t.Is(tftypes.Bool) || t.Is(tftypes.Number)
}

// A mesh does not tell api = false from no api at all, nor deny = [] from no deny. Terraform does. After an
// import, nobody knows which of them the configuration says. So the state then says false and [], and because
// these attributes are computed, too, a plan may keep that where the configuration says nothing.

// canBeEmpty reports whether false or [] means the same as nothing: for attributes of the resource itself.
func canBeEmpty(p *tftypes.AttributePath, t tftypes.Type) bool {
	return len(p.Steps()) == 1 && (t.Is(tftypes.Bool) || t.Is(tftypes.List{}) || t.Is(tftypes.Map{}))
}

// withEmpty returns what is imported, with false and [] for what is not set.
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

// valueAt returns a part of a value; null if there is none.
func valueAt(v tftypes.Value, p *tftypes.AttributePath) tftypes.Value {
	found, _, err := tftypes.WalkAttributePath(v, p)
	if part, ok := found.(tftypes.Value); err == nil && ok {
		return part
	}
	return tftypes.Value{}
}
