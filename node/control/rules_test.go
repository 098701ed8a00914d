package control_test

import (
	"fmt"
	"strings"
	"testing"

	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/node/control"
	"github.com/iapmesh/iapmesh/node/resource"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
	"github.com/iapmesh/iapmesh/testkit/must"
)

// ruleWarnings returns the texts of the rule warnings that the status shows.
func (w *fixture) ruleWarnings() (texts []string) {
	for _, warning := range w.Warnings(w.t.Context(), w.view()) {
		if warning.Kind == iapmeshv1.WarningKind_WARNING_KIND_RULE {
			texts = append(texts, warning.Text)
		}
	}
	return texts
}

func TestStatusWarnsOfIneffectiveRulesUntilDeleted(t *testing.T) {
	t.Parallel()
	w := startRegions(t)
	var text strings.Builder
	for i := range 22 {
		fmt.Fprintf(&text, `@id("p%02d") forbid (principal, action, resource) when { context has tool }; `, i)
	}

	must.Do(t, errOf2(w.Apply(t.Context(), "admin/ana",
		apply(t, fmt.Sprintf("{kind: Policy, name: early, cedar: '%s'}", &text)))))
	got := w.ruleWarnings()
	if len(got) != 21 || !strings.HasPrefix(got[0], "Policy/early: p00 reads context.tool") ||
		!strings.Contains(got[20], "omits 2 more warnings") {
		t.Errorf("warnings for 22 tool policies without an MCP route = %q, want 20 warnings and a note that 2 are omitted",
			got)
	}

	must.Do(t, errOf2(w.Delete(t.Context(), "admin/ana", resource.Ref{Kind: "Policy", Name: "early"})))
	if got := w.ruleWarnings(); len(got) > 0 {
		t.Errorf("warnings after deleting the policy = %q, want none", got)
	}
}

func TestUnmatchableDenyIsRejectedIfNewAndWarnedIfStored(t *testing.T) {
	t.Parallel()
	w := start(t)
	applyRoute := func(fields string) (*control.Applied, error) {
		return w.Apply(t.Context(), "admin/ana",
			apply(t, "{kind: Route, name: r, hosts: [r.example.com], answer: {status: 200}, "+fields+"}"))
	}

	const deny = "deny: [{paths: [/admin/]}]"
	wantKind(t, "a new value", errOf2(applyRoute("path: /prom, "+deny)), fault.Invalid, `did you mean "/prom/admin/"?`)
	expired, err := applyRoute(`deny: [{until: "2001-01-01T00:00Z"}]`)
	must.Do(t, err)
	if !strings.Contains(fmt.Sprint(expired.Warnings), "this time has passed") {
		t.Errorf("warnings for an expired rule = %q, want \"this time has passed\"", expired.Warnings)
	}

	must.Do(t, errOf2(applyRoute(deny)))
	if got := w.ruleWarnings(); len(got) > 0 {
		t.Errorf("warnings while the deny rule can match = %q, want none", got)
	}

	applied, err := applyRoute("path: /prom, " + deny)
	must.Do(t, err)
	const want = `Route/r: deny[0]: path "/admin/" matches no request`
	for what, got := range map[string][]string{"apply": applied.Warnings, "status": w.ruleWarnings()} {
		if len(got) != 1 || !strings.HasPrefix(got[0], want) {
			t.Errorf("%s warnings after the route's path changed = %q, want one that says the deny rule matches no request",
				what, got)
		}
	}
}
