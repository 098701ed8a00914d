// Package warn describes each kind of status warning in one table: its advice, its subject, and what nodes
// may report. It also fills in a warning's default code and objects, and limits its size.
//
// A producer sets a code only if the warning's kind has several causes, and lists only the objects that the
// subject does not already identify.
package warn

import (
	"cmp"
	"slices"
	"strings"

	"github.com/iapmesh/iapmesh/internal/diag"
	"github.com/iapmesh/iapmesh/internal/text/lazy"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// DefaultCode returns the lower-case name of a kind, such as "node_down".
func DefaultCode(kind iapmeshv1.WarningKind) string {
	return strings.ToLower(strings.TrimPrefix(kind.String(), "WARNING_KIND_"))
}

// Complete sets the default code if there is none, lists the subject as the first object, and removes
// duplicate objects. It returns w.
func Complete(w *iapmeshv1.Warning) *iapmeshv1.Warning {
	w.Code = cmp.Or(w.Code, DefaultCode(w.Kind))

	seen := map[string]bool{"": true}
	w.Objects = slices.DeleteFunc(append([]string{subjectRef(w)}, w.Objects...), func(ref string) bool {
		duplicate := seen[ref]
		seen[ref] = true
		return duplicate
	})
	return w
}

var nodeID = lazy.MustCompile(`^n-[a-z2-7]{16}$`)

// subjectRef returns the reference to a warning's subject, or "" if the subject is not an object.
func subjectRef(w *iapmeshv1.Warning) string {
	switch kind, name, isResource := strings.Cut(w.Subject, "/"); {
	case w.Subject == "", strings.Contains(w.Subject, " "): // such as "many nodes"
		return ""
	case isResource:
		return diag.Resource(kind).Ref(name)
	case nodeID.MatchString(w.Subject):
		return diag.Node.Ref(w.Subject)
	case kinds[w.Kind].subject != nil:
		return kinds[w.Kind].subject(w.Subject)
	}
	return ""
}
