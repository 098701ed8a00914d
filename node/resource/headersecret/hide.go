package headersecret

import (
	"bytes"
	"encoding/json"
	"strings"
)

// The texts that replace a hidden value. None of them is ever stored.
const (
	// Placeholder stands for the credential that the route has now.
	Placeholder = "(a credential that only owners can see)"
	// OtherPlaceholder stands for a credential that differs from the one in the other half of a diff.
	OtherPlaceholder = "(a different credential that only owners can see)"
	// EditorPlaceholder stands for any value.
	EditorPlaceholder = "(hidden from zone editors)"
)

// IsPlaceholder reports whether a header's value contains a placeholder.
func IsPlaceholder(value string) bool {
	return strings.Contains(value, Placeholder) || strings.Contains(value, OtherPlaceholder) ||
		strings.Contains(value, EditorPlaceholder)
}

// Visibility says which values of request_headers a caller sees.
type Visibility int

// The visibilities, from the least to the most privileged.
const (
	NoValues      Visibility = iota // for zone editors, who cannot set the field
	NoCredentials                   // for viewers and operators
	AllValues                       // for owners
)

// Hide returns a resource's canonical JSON with a placeholder for each value that the caller may not see.
// Empty values, which remove a header, are never hidden.
func (v Visibility) Hide(spec []byte) []byte { return v.HideChanged(spec, nil) }

// HideChanged is like Hide, but marks each credential that has another value in reference, so that a diff of
// the two versions shows the change.
func (v Visibility) HideChanged(spec, reference []byte) []byte {
	if v == AllValues {
		return spec
	}
	raw, headers, err := headersOf(spec)
	if err != nil {
		return nil
	}
	_, others, _ := headersOf(reference) // an unreadable reference marks nothing

	hidden := false
	for name, value := range headers {
		switch other := others[name]; {
		case value == "", v == NoCredentials && !IsCredential(name, value):
			continue
		case v == NoValues:
			headers[name] = EditorPlaceholder
		case other != value && IsCredential(name, other):
			headers[name] = OtherPlaceholder
		default:
			headers[name] = Placeholder
		}
		hidden = true
	}
	if !hidden {
		return spec
	}

	// Splice the headers into the text, which keeps the order of the fields, and those that this version does
	// not know.
	encoded, _ := json.Marshal(headers) // a map of strings always encodes
	if before, after, ok := bytes.Cut(spec, append([]byte(field+":"), raw...)); ok {
		return bytes.Join([][]byte{before, []byte(field + ":"), encoded, after}, nil)
	}
	return bytes.ReplaceAll(spec, raw, encoded)
}

const field = `"request_headers"`

// headersOf returns the request_headers in a resource's JSON, both as written and decoded.
func headersOf(spec []byte) (raw []byte, headers map[string]string, err error) {
	if !bytes.Contains(spec, []byte(field)) {
		return nil, nil, nil
	}

	var route struct {
		Headers json.RawMessage `json:"request_headers"`
	}
	if err := json.Unmarshal(spec, &route); err != nil || route.Headers == nil {
		return nil, nil, err
	}
	err = json.Unmarshal(route.Headers, &headers)
	return route.Headers, headers, err
}

// HasPlaceholder reports whether a resource's JSON has a placeholder in its request_headers.
func HasPlaceholder(spec []byte) bool {
	_, headers, _ := headersOf(spec) // unreadable JSON has no headers
	for _, value := range headers {
		if IsPlaceholder(value) {
			return true
		}
	}
	return false
}
