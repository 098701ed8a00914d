// Package finding builds the findings of a change, and decides which of them stop the change.
package finding

import (
	"fmt"
	"strings"

	"github.com/iapmesh/iapmesh/internal/diag"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// List holds findings in the order in which they are shown.
type List = []*iapmeshv1.Finding

// New returns a finding. The first object must be the object that the user should correct.
func New(code, text string, objects ...string) *iapmeshv1.Finding {
	return &iapmeshv1.Finding{Code: code, Text: text, Objects: objects}
}

// About returns one finding per text, each prefixed with the resource, as in "Route/wiki: text".
func About(code string, resource fmt.Stringer, texts ...string) (out List) {
	for _, text := range texts {
		out = append(out, New(code, resource.String()+": "+text, Object(resource.String())))
	}
	return out
}

// FromWarnings converts status warnings to findings with the given code.
func FromWarnings(code string, warnings []*iapmeshv1.Warning) (out List) {
	for _, w := range warnings {
		out = append(out, &iapmeshv1.Finding{Code: code, Text: w.Text, Objects: w.Objects,
			Incomplete: w.Incomplete})
	}
	return out
}

// Object converts a resource reference such as "Route/wiki" to an object, "route/wiki".
func Object(resource string) string {
	kind, name, _ := strings.Cut(resource, "/")
	return diag.Resource(kind).Ref(name)
}

// Texts returns the text of each finding, for the warnings field of a response.
func Texts(findings List) (texts []string) {
	for _, f := range findings {
		texts = append(texts, f.Text)
	}
	return texts
}
