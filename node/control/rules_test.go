package control_test

import (
	"fmt"
	"strings"
	"testing"

	"github.com/iapmesh/iapmesh/node/resource"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// ruleWarnings are the texts of the warnings about rules that status shows.
func (w *world) ruleWarnings() (texts []string) {
	for _, warning := range w.Warnings(w.t.Context(), w.view()) {
		if warning.Kind == iapmeshv1.WarningKind_WARNING_KIND_RULE {
			texts = append(texts, warning.Text)
		}
	}
	return texts
}

func TestStatusWarnsOfStoredRulesUntilTheyAreGone(t *testing.T) {
	t.Parallel()
	w := startSSH(t)
	w.allNodesReport()
	var text strings.Builder
	for i := range 22 {
		fmt.Fprintf(&text, `@id("p%02d") forbid (principal, action, resource) when { context has tool }; `, i)
	}
	must(t, second(w.Apply(t.Context(), "admin/ana",
		apply(t, fmt.Sprintf("{kind: Policy, name: early, cedar: '%s'}", &text)))))
	got := w.ruleWarnings()
	if len(got) != 21 || !strings.HasPrefix(got[0], "Policy/early: p00 reads context.tool") ||
		!strings.Contains(got[20], "leaves out 2 more warnings") {
		t.Errorf("with 22 policies for tools, and no route that has any: %q", got)
	}
	must(t, second(w.Delete(t.Context(), "admin/ana", resource.Ref{Kind: "Policy", Name: "early"})))
	if got := w.ruleWarnings(); len(got) > 0 {
		t.Errorf("without them: %q", got)
	}
}
