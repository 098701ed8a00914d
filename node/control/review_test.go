package control_test

import (
	"context"
	"encoding/json"
	"strings"
	"testing"

	"github.com/iapmesh/iapmesh/cluster/store"
	"github.com/iapmesh/iapmesh/internal/diag/finding"
	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/internal/identity"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node/control/txn"
	"github.com/iapmesh/iapmesh/node/resource"
	"github.com/iapmesh/iapmesh/node/state"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
	"github.com/iapmesh/iapmesh/testkit/must"
	"github.com/iapmesh/iapmesh/testkit/waittest"
)

func TestApplyDetectsLikelyMistakesInNames(t *testing.T) {
	t.Parallel()
	w := start(t)
	w.KnownUsers = func(context.Context) ([]identity.Identity, error) {
		return []identity.Identity{{Subject: "okta/1", Groups: []string{"okta/eng"}}}, nil
	}
	must.Do(t, errOf2(w.Apply(t.Context(), "admin/ana", apply(t, provider))))

	const route = "kind: Route\nname: r\nhosts: [r.example.com]\nanswer: {status: 200}\n"
	_, err := w.Apply(t.Context(), "admin/ana", apply(t, route+"deny: [{emails: ['*@example.com']}]"))
	wantKind(t, "a wildcard", err, fault.Invalid, "domains: [example.com]")

	_, err = w.Apply(t.Context(), "admin/ana", apply(t, route+"deny: [{groups: [okta/Eng]}]"))
	wantKind(t, "a misspelled deny", err, fault.Invalid, `did you mean "okta/eng"`)

	applied, err := w.Apply(t.Context(), "admin/ana", apply(t, route+"allow: [{groups: [okta/Eng]}]"))
	must.Do(t, err)
	if !strings.Contains(strings.Join(applied.Warnings, "\n"), `did you mean "okta/eng"`) {
		t.Errorf("warnings = %q, want one that suggests okta/eng", applied.Warnings)
	}

	_, err = w.Apply(t.Context(), "admin/ana", apply(t, strings.Replace(route, "name: r", "name: renamed", 1)))
	wantKind(t, "a new name", err, fault.Invalid, "--delete route/OLD_NAME")
}

func TestOnlyOwnersCanReadStoredPrivateKey(t *testing.T) {
	t.Parallel()
	w := newFixture(t)
	log := w.withFullLog()
	w.start()

	const route = "kind: Route\nname: r\nhosts: [r.example.com]\nanswer: {status: 200}\n"
	const whole = `-----BEGIN RSA PRIVATE KEY-----\nProc-Type: SECRET\n\nSECRET+/=\n` +
		`-----END RSA PRIVATE KEY-----`
	withKey := apply(t, route+`tags: {a: "kept\n`+whole+`\nkept", b: "-----BEGIN PRIVATE KEY-----\nSECRET"}`)
	r := withKey.Resources[0]
	hash := resource.HashOf(resource.Ref{Kind: r.Kind, Name: r.Name}, r.Spec)
	must.Do(t, errOf2(w.engine.Commit(t.Context(), store.Txn{Puts: []store.Entry{state.PutBlob(hash, r),
		state.PutManifest(&iapmeshv1.Manifest{
			Entries: []*iapmeshv1.ManifestEntry{{Kind: r.Kind, Name: r.Name, Hash: hash[:]}}})}})))
	waittest.Eventually(w.t, "the route is in force", func() bool { return w.view().Config.Route("r") != nil })

	for role, sees := range map[keyring.AdminRole]bool{keyring.Viewer: false, keyring.Operator: false,
		keyring.Owner: true} {
		ctx := txn.WithRole(t.Context(), role)
		got, err := w.Resources(ctx, "Route", "r")
		must.Do(t, err)
		dryRun := apply(t, route)
		dryRun.DryRun = true
		applied, err := w.Apply(ctx, "admin/ana", dryRun)
		must.Do(t, err)
		for _, spec := range [][]byte{got.Resources[0].Spec, applied.Changes[0].Before} {
			if strings.Contains(string(spec), "SECRET") != sees || strings.Count(string(spec), "kept") != 2 ||
				!json.Valid(spec) {
				t.Errorf("spec shown to role %s = %s, want valid JSON with the surrounding text kept, and the key visible only to an owner",
					role, spec)
			}
		}
	}
	if got := len(log.with("admin", "action", "resource.read-private-key")); got != 2 {
		t.Errorf("audit records of the owner's reads = %d, want 2", got)
	}

	applied, err := w.Apply(t.Context(), "admin/ana", withKey)
	must.Do(t, err)
	if !strings.Contains(strings.Join(applied.Warnings, "\n"), "contains a private key") {
		t.Errorf("warnings for the unchanged route = %q, want one about the private key", applied.Warnings)
	}

	log.full.Store(true)
	got, err := w.Resources(txn.WithRole(t.Context(), keyring.Owner), "Route", "r")
	if err != nil || strings.Contains(string(got.Resources[0].Spec), "SECRET") {
		t.Errorf("the owner's read with a full audit log = %v, %v; want the key redacted", got, err)
	}
}

func TestApplyWarnsIfACMEHostsIncludeConsoleHost(t *testing.T) {
	t.Parallel()
	w := start(t)
	must.Get(w.Apply(t.Context(), "admin/ana", apply(t, ssoProvider)))
	warns := func(warnings []string) bool {
		return strings.Contains(strings.Join(warnings, "\n"), "acme.hosts covers the console's host")
	}

	for _, step := range []struct {
		acme, console string
		want          bool
	}{
		{"", "console.example.com", false},
		{"console.example.com", "console.example.com", true},
		{"'*.example.com'", "console.admin.example.com", false},
		{"'*.example.com'", "console.admin.example.com, console.example.com", true},
	} {
		req := apply(t, `{kind: Settings, name: mesh, issuer: "https://auth.example.com", sign_in_host: auth.example.com,
  acme: {directory_url: "https://127.0.0.1:1", hosts: [`+step.acme+`]},
  console: {owners: [sso/root], hosts: [`+step.console+`]}}`)
		for _, req.DryRun = range []bool{true, false} {
			if got := must.Get(w.Apply(t.Context(), "admin/ana", req)).Warnings; warns(got) != step.want {
				t.Errorf("step %+v, dry run %v: warnings = %q, want the console warning only if the step expects it",
					step, req.DryRun, got)
			}
		}

		if findings, _ := w.Review(t.Context(), w.view()); warns(finding.Texts(findings)) {
			t.Errorf("step %+v: Review returns the console warning, which would make doctor fail", step)
		}
	}
}
