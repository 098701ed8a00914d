package control_test

import (
	"bytes"
	"context"
	"crypto/tls"
	"slices"
	"testing"

	"github.com/google/go-cmp/cmp"

	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node/control"
	"github.com/iapmesh/iapmesh/node/resource"
	"github.com/iapmesh/iapmesh/testkit/must"
	"github.com/iapmesh/iapmesh/testkit/waittest"
)

const provider = `
kind: Settings
name: mesh
issuer: https://auth.example.com
sign_in_host: auth.example.com
---
kind: IdentityProvider
name: okta
preset: okta
oidc: {issuer: https://example.okta.com, client_id: c, client_secret: {secret: okta-client}}
shared_signals: {audience: a, token: {secret: okta-signals}}
---
kind: Route
name: logs
hosts: [logs.example.com]
upstreams: [{url: "http://a:1"}]
secret_headers: {Authorization: logs-key}
`

func TestApplyWarnsOfUnreachableProviderAndMissingSecrets(t *testing.T) {
	t.Parallel()
	w := newFixture(t)
	w.config.CheckProvider = func(ctx context.Context, p *resource.IdentityProvider, hosts []string) []string {
		if _, limited := ctx.Deadline(); !limited || p.OIDC.ClientID != "c" || !slices.Contains(hosts, "auth.example.com") {
			t.Errorf("CheckProvider called with %+v and hosts %q, want client ID c, host auth.example.com and a deadline",
				p, hosts)
		}
		return []string{"it does not answer"}
	}
	w.Controller = control.New(w.config)
	w.start()

	applied, err := w.Apply(t.Context(), "admin/ana", apply(t, provider))
	must.Do(t, err)
	if diff := cmp.Diff([]string{"IdentityProvider/okta: it does not answer",
		`IdentityProvider/okta: there is no secret okta-client: set it with "iapmesh set secret okta-client --file FILE"`,
		`IdentityProvider/okta: there is no secret okta-signals: set it with "iapmesh set secret okta-signals --file FILE"`,
		`Route/logs: there is no secret logs-key: set it with "iapmesh set secret logs-key --file FILE"`},
		applied.Warnings); diff != "" {
		t.Errorf("warnings (-want +got):\n%s", diff)
	}
	wantActions(t, "the provider", applied.Changes, "create IdentityProvider/okta", "create Route/logs", "create Settings/mesh")

	for _, name := range []string{"okta-client", "okta-signals", "logs-key"} {
		_, err = w.Secrets.SetSecret(t.Context(), "admin/ana", name, []byte("s"))
		must.Do(t, err)
	}
	applied, err = w.Apply(t.Context(), "admin/ana", apply(t, provider))
	must.Do(t, err)
	if len(applied.Warnings) != 1 {
		t.Errorf("warnings after setting the secrets = %q, want only the provider warning", applied.Warnings)
	}

	applied, err = w.Apply(t.Context(), "admin/ana", apply(t, zones("finance")))
	must.Do(t, err)
	if len(applied.Warnings) != 0 {
		t.Errorf("warnings for an apply without a provider = %q, want none", applied.Warnings)
	}
}

func TestDeleteSecretFailsWhileReferenced(t *testing.T) {
	t.Parallel()
	w := start(t)
	must.Do(t, errOf2(w.Apply(t.Context(), "admin/ana", apply(t, provider))))

	for name, by := range map[string]string{"okta-client": "IdentityProvider/okta", "okta-signals": "IdentityProvider/okta",
		"logs-key": "Route/logs"} {
		must.Do(t, errOf2(w.Secrets.SetSecret(t.Context(), "admin/ana", name, []byte("s"))))
		_, err := w.DeleteSecret(t.Context(), "admin/ana", name)
		wantKind(t, name, err, fault.Conflict, by+" refers to it")
	}

	must.Do(t, errOf2(w.Delete(t.Context(), "admin/ana", resource.Ref{Kind: "Route", Name: "logs"})))
	must.Do(t, errOf2(w.DeleteSecret(t.Context(), "admin/ana", "logs-key")))
	if w.view().Keyring.Secrets[keyring.GroupProxies+"/"+keyring.UserSecret("logs-key")] != nil {
		t.Error("the secret logs-key still exists after DeleteSecret")
	}

	// The mesh's internal secrets cannot be deleted.
	for _, name := range []string{"logs-key", keyring.SecretHandoff, "../" + keyring.SecretHandoff} {
		_, err := w.DeleteSecret(t.Context(), "admin/ana", name)
		wantKind(t, name, err, fault.NotFound, "there is no secret")
	}
}

func TestApplyReturnsWarningsFromServiceCheck(t *testing.T) {
	t.Parallel()
	w := newFixture(t)
	w.config.CheckService = func(_ context.Context, s *resource.Service) []string { return []string{"asked for " + s.Name} }
	w.Controller = control.New(w.config)
	w.start()

	applied, err := w.Apply(t.Context(), "admin/ana", apply(t, "kind: Service\nname: job\n---\nkind: Zone\nname: job\n"))
	must.Do(t, err)
	if !slices.Equal(applied.Warnings, []string{"Service/job: asked for job"}) {
		t.Errorf("warnings = %q, want only the result of CheckService for Service/job", applied.Warnings)
	}
}

func TestLeaderGeneratesSAMLKeyOnce(t *testing.T) {
	t.Parallel()
	w := start(t)
	web := w.joined(w.boot, "web-1", "eu-west")
	hasSAMLKey := func() bool {
		return w.view().Keyring.Secrets[keyring.GroupProxies+"/"+keyring.SecretSAML] != nil
	}
	if hasSAMLKey() {
		t.Error("a SAML key exists before any SAML provider is configured, want none")
	}

	corp := apply(t, `
kind: IdentityProvider
name: corp
saml: {metadata_url: "https://sso.example.com/metadata"}
`)
	must.Do(t, errOf2(w.Apply(t.Context(), "admin/ana", corp)))
	waittest.Eventually(w.t, "a key for SAML", hasSAMLKey)
	made := w.secret(web, keyring.SecretSAML)
	if _, err := tls.X509KeyPair(made, made); err != nil {
		t.Errorf("the generated SAML secret is not a valid key pair: %v", err)
	}

	// The leader does not replace a key that an administrator has set.
	_, err := w.Secrets.SetSecret(t.Context(), "admin/ana", "saml", []byte("mine"))
	wantKind(t, "a secret that is no key", err, fault.Invalid, "private key and its certificate")
	mine := append(made, '\n')
	must.Do(t, errOf2(w.Secrets.SetSecret(t.Context(), "admin/ana", "saml", mine)))
	must.Do(t, errOf2(w.Apply(t.Context(), "admin/ana", apply(t, provider))))
	w.settled()
	if got := w.secret(web, keyring.SecretSAML); !bytes.Equal(got, mine) {
		t.Errorf("SAML key = %.20q, want the key that the administrator set", got)
	}
}
