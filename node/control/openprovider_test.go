package control_test

import (
	"context"
	"strings"
	"testing"

	"github.com/iapmesh/iapmesh/cluster/store"
	"github.com/iapmesh/iapmesh/internal/diag"
	"github.com/iapmesh/iapmesh/internal/diag/warn"
	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/internal/identity"
	"github.com/iapmesh/iapmesh/node/resource"
	"github.com/iapmesh/iapmesh/node/state"
	v1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
	"github.com/iapmesh/iapmesh/testkit/must"
)

const (
	githubAsSSO = `{kind: IdentityProvider, name: sso, preset: github, oidc: {client_id: a, client_secret: {secret: sso}}}`
	allowAcme   = "allow: [{groups: [sso/acme]}]"
)

func wantCode(t *testing.T, what string, err error, code string) {
	t.Helper()
	if fault.CodeOf(err) != code {
		t.Errorf("%s: error = %v, want the code %s", what, err, code)
	}
}

// storeUnreviewed replaces the configuration without a review, as an older release may have left it.
func (w *fixture) storeUnreviewed(docs ...string) {
	w.t.Helper()
	var manifest v1.Manifest
	var entries []store.Entry
	for _, d := range must.Get(resource.Parse("mesh.yaml", []byte(strings.Join(docs, "\n---\n")))) {
		ref := d.Ref()
		entries = append(entries, state.PutBlob(d.Hash, &v1.Resource{Kind: ref.Kind, Name: ref.Name, Spec: d.JSON}))
		manifest.Entries = append(manifest.Entries, &v1.ManifestEntry{Kind: ref.Kind, Name: ref.Name, Hash: d.Hash[:]})
	}
	w.write(append(entries, state.PutManifest(&manifest))...)
}

func TestChangeThatAdmitsAnyAccountIsRefusedWhicheverResourceItEdits(t *testing.T) {
	t.Parallel()
	w := startEditor(t) // its route "wiki" allows every user of sso

	for _, dryRun := range []bool{true, false} {
		req := apply(t, githubAsSSO)
		req.DryRun = dryRun
		wantCode(t, "changing the provider", errOf2(w.Apply(t.Context(), "admin/ana", req)), diag.FindingOpenProvider)
	}

	w.ownerApplies(githubAsSSO, `{kind: Policy, name: members,
  cedar: '@id("members") forbid (principal, action, resource) unless { principal in Group::"sso/acme" };'}`)
	_, err := w.api.DeleteResource(t.Context(), &v1.DeleteResourceRequest{Kind: "Policy", Name: "members"})
	wantCode(t, "deleting the forbid", err, diag.FindingOpenProvider)
}

func TestOnlyOwnerCanAcceptAnyAccount(t *testing.T) {
	t.Parallel()
	w := startEditor(t)
	w.ownerApplies(githubAsSSO, outsideRoute(allowAcme))
	open, accepted := shopRoute("web", allowAll), shopRoute("web", allowAll+", tags: {accept: open_provider}")

	wantCode(t, "an editor's preview", errOf2(w.previews(open)), diag.FindingOpenProvider)
	wantCode(t, "an editor's apply", errOf2(w.applies(open)), diag.FindingOpenProvider)
	wantCode(t, "an editor's acceptance", errOf2(w.applies(accepted)), diag.ErrorZoneBounds)

	if got := strings.Join(w.ownerApplies(accepted).Warnings, "\n"); strings.Contains(got, "any account") {
		t.Errorf("warnings after an owner's acceptance = %q, want none about it", got)
	}
}

func TestStoredHazardsRaiseUrgentWarnings(t *testing.T) {
	t.Parallel()
	w := startEditor(t)
	w.storeUnreviewed(settingsWith(""), shopZone, githubAsSSO, outsideRoute(allowAll),
		shopRoute("pay", "allow: [{groups: [sso/acme]}, {groups: [sso/acme], ips: [10.0.0.0/8]}]"))
	urgent := func() (got string) {
		for _, warning := range w.Warnings(t.Context(), w.view()) {
			if warning.Kind == v1.WarningKind_WARNING_KIND_UNSAFE_RULE && warn.AdviceFor(warning.Kind).Urgent {
				got += warning.Subject + " " + warning.Code + ";"
			}
		}
		return got
	}

	unrelated := w.ownerApplies(shopRoute("web", allowAcme), outsideRoute(allowAll+", title: Wiki"))
	if got := strings.Join(unrelated.Warnings, "\n"); !strings.Contains(got, "The rule is closed") {
		t.Errorf("warnings of an unrelated change = %q, want one about the closed rule", got)
	}
	if got, want := urgent(), "Route/shop.pay condition_void;Route/wiki open_provider;"; got != want {
		t.Errorf("urgent warnings = %q, want %q", got, want)
	}

	w.ownerApplies(outsideRoute(allowAcme), shopRoute("pay", allowAcme))
	if got := urgent(); got != "" {
		t.Errorf("urgent warnings after the edits = %q, want none", got)
	}
}

func TestEditorsMisspelledDenyIsRefusedWithoutRevealingGroups(t *testing.T) {
	t.Parallel()
	w := startEditor(t)
	w.KnownUsers = func(context.Context) ([]identity.Identity, error) {
		return []identity.Identity{{Subject: "sso/7", Groups: []string{"sso/contractors"}}}, nil
	}

	_, err := w.applies(shopRoute("web", allowAll+", deny: [{groups: [sso/contracters]}]"))
	wantCode(t, "a misspelled group", err, diag.FindingDenyTypo)
	if err != nil && strings.Contains(err.Error(), "contractors") {
		t.Errorf("error = %v, want no known group in it", err)
	}
}

func TestClosedRuleDoesNotKeepEditorFromDenyingUser(t *testing.T) {
	t.Parallel()
	const anyone = "allow: [{anyone: true, paths: [/docs/]}]"
	w := startEditor(t)
	must.Do(t, errOf2(w.applies(shopRoute("web", anyone))))
	w.ownerApplies(strings.Replace(shopZone, "public: true", "public: false", 1))

	must.Do(t, errOf2(w.applies(shopRoute("web", anyone+", deny: [{users: [sso/mallory]}]"))))
	wantCode(t, "widening the closed rule", errOf2(w.applies(shopRoute("web", "allow: [{anyone: true}]"))),
		diag.ErrorZoneBounds)
}
