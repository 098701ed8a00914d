package main

import (
	"crypto/sha256"
	"fmt"
	"maps"
	"slices"
	"strings"
	"sync"

	"github.com/hashicorp/terraform-plugin-go/tftypes"
	"golang.org/x/text/unicode/norm"

	"github.com/iapmesh/iapmesh/node/resource"
	"github.com/iapmesh/iapmesh/node/resource/headersecret"
)

// The resources attribute of an iapmesh_config has one object for each document, so that Terraform shows
// changes by field. An HCL object stays as it is written: Terraform plans again during the apply and requires
// the same known values, and the canonical form of a partly unknown document cannot be predicted.

// kindSchemas maps each kind to its schema. Deriving a schema is slow, so it happens on first use.
type kindSchemas map[string]func() *configured

func newKindSchemas() kindSchemas {
	all := kindSchemas{}
	for _, kind := range resource.Kinds() {
		all[kind] = sync.OnceValue(func() *configured { return newConfigured(kind) })
	}
	return all
}

// ofType returns the schema of the kind that a Terraform resource type manages, or nil.
func (k kindSchemas) ofType(name string) *configured {
	for kind, get := range k {
		if resourceTypeOf(kind) == name {
			return get()
		}
	}
	return nil
}

// typed converts an object to the schema of its kind. Each returned error is prefixed with where.
func (k kindSchemas) typed(kind string, object tftypes.Value, where string) (tftypes.Value, []error) {
	fields := maps.Clone(attributes(object))
	delete(fields, "kind")

	var to converter
	c := k[kind]()
	typed := to.object(fields, c.fullType, c.full.Attributes, where)
	slices.SortFunc(to.problems, func(a, b error) int { return strings.Compare(a.Error(), b.Error()) })
	return typed, to.problems
}

// show converts the canonical JSON of a resource to an object with only the fields that are set.
func (k kindSchemas) show(kind string, spec []byte) (tftypes.Value, error) {
	fields, err := decode(norm.NFC.Bytes(spec)) // Terraform normalizes every string that it stores
	if err != nil {
		return tftypes.Value{}, err
	}
	typed, err := valueOf(k[kind]().fullType, fields)
	if err != nil {
		return tftypes.Value{}, err
	}

	out := maps.Clone(attributes(asWritten(typed)))
	out["kind"] = tftypes.NewValue(tftypes.String, kind)
	return objectOf(out), nil
}

// canonical returns an object as the mesh would store it, or unchanged if it is not a valid document.
func (k kindSchemas) canonical(kind string, object tftypes.Value) tftypes.Value {
	typed, _ := k.typed(kind, object, "")
	doc, err := storedDocumentOf(kind, typed)
	if err != nil {
		return object
	}

	shown, err := k.show(kind, doc.JSON)
	if err != nil {
		return object
	}
	return shown
}

// refresh converts a stored resource to an object, and reports whether it is equivalent to prior. Equivalent
// fields keep their prior spelling, such as "60m" for "1h0m0s". prior may be zero.
func (k kindSchemas) refresh(
	doc resource.Document, prior tftypes.Value,
) (_ tftypes.Value, same bool, _ error) {
	kind := doc.Ref().Kind
	now, err := k.show(kind, doc.JSON)
	if err != nil {
		return now, false, err
	}

	now = withPriorHeaders(withHiddenHeaders(now), prior)
	if prior.IsNull() {
		return now, false, nil
	}
	if now.Equal(prior) {
		return prior, true, nil
	}
	before := k.canonical(kind, prior)
	if now.Equal(before) {
		return prior, true, nil
	}

	out := maps.Clone(attributes(now))
	for name, written := range attributes(prior) {
		if out[name].Equal(attributes(before)[name]) {
			out[name] = written
		}
	}
	if mixed := objectOf(out); now.Equal(k.canonical(kind, mixed)) { // a field's meaning can depend on others
		return mixed, false, nil
	}
	return now, false, nil
}

func objectOf(fields map[string]tftypes.Value) tftypes.Value {
	types := make(map[string]tftypes.Type, len(fields))
	for name, v := range fields {
		types[name] = v.Type()
	}
	return tftypes.NewValue(tftypes.Object{AttributeTypes: types}, fields)
}

// untyped turns lists and sets into tuples and maps into objects, and drops the types of null and unknown
// values. Otherwise, two equal documents could differ in their types, which a plan cannot show.
func untyped(v tftypes.Value) tftypes.Value {
	var items []tftypes.Value
	var fields map[string]tftypes.Value
	switch {
	case !v.IsKnown(), v.Type().Is(tftypes.Set{}) && !v.IsFullyKnown():
		return tftypes.NewValue(tftypes.DynamicPseudoType, tftypes.UnknownValue)
	case v.IsNull():
		return tftypes.NewValue(tftypes.DynamicPseudoType, nil)
	case v.As(&items) == nil:
		out, types := make([]tftypes.Value, len(items)), make([]tftypes.Type, len(items))
		for i, item := range items {
			out[i] = untyped(item)
			types[i] = out[i].Type()
		}
		return tftypes.NewValue(tftypes.Tuple{ElementTypes: types}, out)
	case v.As(&fields) == nil:
		out := make(map[string]tftypes.Value, len(fields))
		for name, field := range fields {
			out[name] = untyped(field)
		}
		return objectOf(out)
	}
	return v
}

// withHiddenHeaders replaces the values of request_headers with digests. Any of them may be a credential, and
// Terraform does not tell a provider which values are sensitive.
func withHiddenHeaders(object tftypes.Value) tftypes.Value {
	headers := attributes(object)["request_headers"]
	if headers.IsNull() || !headers.IsKnown() {
		return object
	}

	hidden := maps.Clone(attributes(headers))
	for name, v := range hidden {
		if !v.IsKnown() {
			continue
		}
		if text, _ := scalarOf(v, tftypes.String).(string); isDigested(text) && !v.IsNull() {
			digest := sha256.Sum256([]byte(text))
			hidden[name] = tftypes.NewValue(tftypes.String, fmt.Sprintf("(hidden, SHA-256 %x)", digest[:8]))
		}
	}

	out := maps.Clone(attributes(object))
	out["request_headers"] = objectOf(hidden)
	return objectOf(out)
}

func isDigested(value string) bool { return value != "" && !headersecret.IsPlaceholder(value) }

// configState is the state or the plan of an iapmesh_config.
type configState struct {
	name      string
	owner     configOwner // empty after an import, until the next apply
	resources map[resource.Ref]tftypes.Value

	protection tftypes.Value // deletion_protection as configured; zero means null
}

// configStateOf decodes a Terraform state. A null state yields an empty configState.
func configStateOf(raw tftypes.Value) configState {
	s := configState{name: stringAttribute(raw, "name"), owner: configOwner(stringAttribute(raw, "owner_id")),
		resources: map[resource.Ref]tftypes.Value{}}
	if raw.IsNull() {
		return s
	}

	s.protection = attributes(raw)[protectionArgument]
	for key, v := range attributes(attributes(raw)["resources"]) {
		kind, name, _ := strings.Cut(key, "/")
		s.resources[resource.Ref{Kind: kind, Name: name}] = v
	}
	return s
}

// stringAttribute returns the value of a string attribute, or "" if it is null or unknown.
func stringAttribute(raw tftypes.Value, name string) (text string) {
	if v := attributes(raw)[name]; !v.IsNull() && v.IsKnown() {
		_ = v.As(&text) // the schema guarantees a string
	}
	return text
}

func (s configState) has(ref resource.Ref) bool {
	_, ok := s.resources[ref]
	return ok
}

// attributes returns the state's attributes. The write-only arguments are always null.
func (s configState) attributes() map[string]tftypes.Value {
	resources := make(map[string]tftypes.Value, len(s.resources))
	for ref, v := range s.resources {
		resources[ref.String()] = v
	}

	owner := tftypes.NewValue(tftypes.String, nil)
	if s.owner != "" {
		owner = tftypes.NewValue(tftypes.String, string(s.owner))
	}
	protection := s.protection
	if protection.IsNull() {
		protection = tftypes.NewValue(tftypes.Bool, nil)
	}

	return map[string]tftypes.Value{
		protectionArgument: protection,

		"name":      tftypes.NewValue(tftypes.String, s.name),
		"owner_id":  owner,
		"resources": objectOf(resources),
		"documents": tftypes.NewValue(tftypes.DynamicPseudoType, nil),
		"files":     tftypes.NewValue(tftypes.Map{ElementType: tftypes.String}, nil),
	}
}
