// Package configedit turns the input of the console's forms into resources.
//
// Its functions do no I/O and never modify their arguments. An edited resource keeps every field that the
// edit does not affect. The results are only proposals: the leader checks and authorizes them like any apply.
package configedit

import (
	"bytes"
	"encoding/json"
	"fmt"
	"maps"
	"slices"

	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/internal/text/lazy"
	"github.com/iapmesh/iapmesh/internal/text/strictyaml"
	"github.com/iapmesh/iapmesh/node/resource"
	"github.com/iapmesh/iapmesh/node/resource/headersecret"
)

// FieldError is a mistake in one field of a form. Its kind is fault.Invalid.
type FieldError struct {
	Field string
	Err   error
}

func (e *FieldError) Error() string { return e.Err.Error() }
func (e *FieldError) Unwrap() error { return e.Err }

func invalid(field, format string, args ...any) error {
	return &FieldError{field, fault.New(fault.Invalid, format, args...)}
}

// YAML encodes resources as one file. It returns Invalid if a resource contains a private key, because the
// file is sent to a browser and apply refuses to change such a resource. The key is never dropped silently.
func YAML(specs ...resource.Spec) ([]byte, error) {
	return VisibleYAML(headersecret.AllValues, specs...)
}

// VisibleYAML is like YAML, with a placeholder for each request header that is not visible.
func VisibleYAML(visible headersecret.Visibility, specs ...resource.Spec) ([]byte, error) {
	var docs [][]byte
	for _, spec := range specs {
		body, err := json.Marshal(spec)
		if err != nil {
			return nil, fmt.Errorf("encode %s: %w", spec.Ref(), err)
		}
		if resource.HasPrivateKey(body) {
			return nil, fault.New(fault.Invalid, "%s contains a private key, and cannot be changed until the "+
				"key is removed: edit it as YAML", spec.Ref())
		}

		doc, err := strictyaml.FromJSON(withCompactDurations(spec.Ref().Kind, visible.Hide(body)))
		if err != nil {
			return nil, err
		}
		docs = append(docs, doc)
	}
	return bytes.Join(docs, []byte("---\n")), nil
}

// Show encodes a resource as YAML, with a placeholder for each private key.
func Show(d resource.Document) ([]byte, error) {
	return strictyaml.FromJSON(Readable(d.Ref().Kind, d.JSON))
}

// CheckEdited returns an error unless text defines the resource ref and nothing else.
func CheckEdited(ref resource.Ref, text []byte) error {
	docs, err := resource.Parse("console", text)
	switch {
	case err != nil:
		return err
	case len(docs) != 1 || docs[0].Ref() != ref:
		return fault.New(fault.Invalid, "the text must define only %s: to add or rename a resource, upload "+
			"a file", ref)
	// The placeholder would overwrite the key.
	case bytes.Contains(docs[0].JSON, []byte(resource.PrivateKeyPlaceholder)):
		return fault.New(fault.Invalid, "%s cannot be changed while it contains a private key: to remove the "+
			"key, delete the text %q", ref, resource.PrivateKeyPlaceholder)
	}
	return nil
}

// secretRef matches a resource.SecretRef in canonical JSON.
var secretRef = lazy.MustCompile(`"secret":"([a-z0-9][a-z0-9._-]*)"`) // never modified

// Secrets lists the names of the secrets that a resource refers to.
func Secrets(d resource.Document) (names []string) {
	for _, match := range secretRef.Compiled().FindAllSubmatch(d.JSON, -1) {
		names = append(names, string(match[1]))
	}
	if r, ok := d.Spec.(*resource.Route); ok {
		names = slices.AppendSeq(names, maps.Values(r.SecretHeaders))
		names = slices.AppendSeq(names, maps.Values(r.AccountSecrets()))
	}

	slices.Sort(names)
	return slices.Compact(names)
}
