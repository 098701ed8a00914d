package control_test

import (
	"strings"
	"testing"

	"github.com/iapmesh/iapmesh/internal/diag"
	"github.com/iapmesh/iapmesh/internal/testkit/must"
	v1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

const githubAsSSO = `{kind: IdentityProvider, name: sso, preset: github, oidc: {client_id: a, client_secret: {secret: sso}}}`

func countOpenRoutes(warnings []string) int {
	return strings.Count(strings.Join(warnings, "\n"), "is open to the public")
}

func TestOwnerIsWarnedOnceAboutProviderOpenToAnyAccount(t *testing.T) {
	t.Parallel()
	w := startEditor(t) // its route "wiki" allows every user of sso

	if got := w.ownerApplies(githubAsSSO).Warnings; countOpenRoutes(got) != 1 {
		t.Errorf("changing the provider: warnings = %q, want one about Route/wiki", got)
	}

	got := w.ownerApplies(githubAsSSO, outsideRoute(allowAll), shopRoute("web", "allow: [{groups: [sso/acme]}]")).Warnings
	if countOpenRoutes(got) != 0 {
		t.Errorf("applying the route again: warnings = %q, want none about it", got)
	}
	if got, _ := w.Review(t.Context(), w.view()); countOpenRoutes(got) != 0 {
		t.Errorf("doctor: warnings = %q, want none about the route", got)
	}
}

func TestDeletingForbidRuleWarnsAboutProviderOpenToAnyAccount(t *testing.T) {
	t.Parallel()
	w := startEditor(t)
	w.ownerApplies(githubAsSSO, `{kind: Policy, name: members,
  cedar: '@id("members") forbid (principal, action, resource) unless { principal in Group::"sso/acme" };'}`)

	resp := must.Get(w.api.DeleteResource(t.Context(), &v1.DeleteResourceRequest{Kind: "Policy", Name: "members"}))
	if countOpenRoutes(resp.Warnings) != 1 {
		t.Errorf("warnings = %q, want one about Route/wiki", resp.Warnings)
	}
}

func TestEditorIsWarnedAboutProviderOpenToAnyAccount(t *testing.T) {
	t.Parallel()
	w := startEditor(t)
	w.ownerApplies(githubAsSSO)

	route := shopRoute("web", allowAll)
	for _, resp := range []*v1.ApplyResponse{must.Get(w.previews(route)), must.Get(w.applies(route))} {
		if !warnsWith(resp, diag.FindingOpenProvider) || countOpenRoutes(resp.Warnings) != 1 {
			t.Errorf("findings = %v, want one about Route/shop.web", resp.Findings)
		}
	}
}
