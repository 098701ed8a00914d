package configedit

import (
	"bytes"
	"encoding/json"
	"reflect"
	"strconv"
	"strings"
	"time"

	"github.com/iapmesh/iapmesh/node/resource"
	"github.com/iapmesh/iapmesh/policy"
)

// Readable prepares a resource's JSON for display: it hides private keys, and shortens durations.
func Readable(kind string, spec []byte) []byte {
	return withCompactDurations(kind, resource.HidePrivateKeys(spec))
}

// CompactDuration formats a duration as people type it in YAML: "1h" or "1h30m".
func CompactDuration(d time.Duration) string {
	return strings.Replace(strings.Replace(d.String(), "m0s", "m", 1), "h0m", "h", 1)
}

// withCompactDurations returns a resource's JSON with "1h" in place of "1h0m0s". It finds durations by field
// type, so a tag or header that looks like a duration keeps its value, and the result has the same hash once
// it is parsed. JSON that it cannot read is returned unchanged.
func withCompactDurations(kind string, spec []byte) []byte {
	typed, err := resource.NewSpec(kind)
	if err != nil {
		return spec
	}
	return compactDurationsOf(reflect.TypeOf(typed), spec)
}

func compactDurationsOf(t reflect.Type, value []byte) []byte {
	for t.Kind() == reflect.Pointer {
		t = t.Elem()
	}

	if t == reflect.TypeFor[resource.Duration]() || t == reflect.TypeFor[policy.Duration]() {
		if d, err := time.ParseDuration(strings.Trim(string(value), `"`)); err == nil {
			return strconv.AppendQuote(nil, CompactDuration(d))
		}
	}

	decoder := json.NewDecoder(bytes.NewReader(value))
	opening, _ := decoder.Token() // nil after an error
	isStruct := t.Kind() == reflect.Struct && opening == json.Delim('{')
	isSlice := t.Kind() == reflect.Slice && opening == json.Delim('[')
	if !isStruct && !isSlice {
		return value
	}

	// Splice the members into the original text, which keeps the order of the fields.
	var out []byte
	copied := 0
	for decoder.More() {
		var memberType reflect.Type
		if isStruct {
			name, _ := decoder.Token() // on error, Decode below fails too
			memberType = jsonFieldType(t, name)
		} else {
			memberType = t.Elem()
		}

		var member json.RawMessage
		if decoder.Decode(&member) != nil {
			return value
		}

		end := int(decoder.InputOffset())
		out = append(out, value[copied:end-len(member)]...)
		out = append(out, compactDurationsOf(memberType, member)...)
		copied = end
	}
	return append(out, value[copied:]...)
}

// jsonFieldType returns the type of a struct's field, or the type any for an unknown field.
func jsonFieldType(t reflect.Type, name json.Token) reflect.Type {
	for _, field := range reflect.VisibleFields(t) {
		if tag, _, _ := strings.Cut(field.Tag.Get("json"), ","); tag == name {
			return field.Type
		}
	}
	return reflect.TypeFor[any]()
}
