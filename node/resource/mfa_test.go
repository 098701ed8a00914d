package resource_test

import (
	"fmt"
	"strings"
	"testing"

	"github.com/iapmesh/iapmesh/node/resource"
	"github.com/iapmesh/iapmesh/testkit/must"
)

func TestImpossibleMFARequirementsAreReported(t *testing.T) {
	t.Parallel()
	const (
		// The console's form has written this condition since release 0.5.
		mfa   = `unless { context.session has mfaAge && context.session.mfaAge <= duration("12h") }`
		admin = `when { context.http.under.contains("/admin") } `
	)
	for name, tc := range map[string]struct{ preset, conditions, rule, want string }{
		"Okta":    {"okta", mfa, "", ""},
		"Google":  {"google", mfa, "", "the policy p denies every user of corp"},
		"path":    {"github", admin + mfa, "", "denies /admin to every user of corp"},
		"amr":     {"dex", `when { !context.session.amr.contains("mfa") }`, "", "whether they used MFA"},
		"acr":     {"google", `unless { context.session.acr.containsAny(["a", "b"]) }`, "", "how they signed in"},
		"exempt":  {"google", mfa + ` unless { principal == User::"corp/1" }`, "", ""},
		"Service": {"okta", mfa, "{services: [ci]}", "denies the Services in allow[1]"},

		"Service outside the path": {"okta", admin + mfa, "{services: [ci]}", ""},
		"mfa_acr":                  {"okta, mfa_acr: [gold]", mfa, "", ""},
		"mfa_acr with a password": {"okta, mfa_acr: ['urn:oasis:names:tc:SAML:2.0:ac:classes:Password']", mfa, "",
			"needs only a password"},
		"mfa_acr with Google":   {"google, mfa_acr: [gold]", mfa, "", "mfa_acr: it has no effect"},
		"mfa_acr with Entra ID": {"entra, mfa_acr: [gold]", mfa, "", `mfa_acr: "gold" matches no user`},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			docs := must.Get(resource.Parse("mesh.yaml", fmt.Appendf(nil, `
{kind: Settings, name: mesh, issuer: 'https://auth.example.com', sign_in_host: auth.example.com}
---
{kind: IdentityProvider, name: corp, preset: %s,
  oidc: {issuer: 'https://sso.example.com', client_id: a, client_secret: {secret: s}}}
---
{kind: Service, name: ci}
---
{kind: Route, name: docs, hosts: [docs.example.com], upstreams: [{url: 'http://127.0.0.1:1'}],
  identity_providers: [corp], allow: [{domains: [example.com]}, %s]}
---
{kind: Policy, name: p, cedar: '@id("p") forbid (principal, action, resource == Route::"docs") %s;'}`,
				tc.preset, tc.rule, tc.conditions)))

			config := must.Get(resource.Compile(docs, nil))
			got := strings.Join(must.Get(config.Review(docs, func(resource.Ref) bool { return true }, nil)), "\n")
			if !strings.Contains(got, tc.want) || tc.want == "" && got != "" {
				t.Errorf("warnings: %q, want %q", got, tc.want)
			}
		})
	}
}

// The Terraform provider validates each resource this way.
func TestReviewChecksSingleResourceWithoutFullConfiguration(t *testing.T) {
	t.Parallel()
	docs := must.Get(resource.Parse("mesh.yaml", []byte(`
{kind: Settings, name: mesh, issuer: 'https://auth.example.com', sign_in_host: auth.example.com,
  console: {hosts: [console.example.com], owners: ['email:corp/ana@example.com']}}
---
{kind: IdentityProvider, name: corp, mfa_acr: [gold],
  oidc: {issuer: 'https://sso.example.com', client_id: a, client_secret: {secret: s}}}
---
{kind: Route, name: docs, hosts: [docs.example.com], upstreams: [{url: 'http://127.0.0.1:1'}],
  identity_providers: [corp], allow: [{groups: [corp/staff], mfa: 1h}]}`)))

	if _, err := new(resource.Configuration).Review(docs, func(resource.Ref) bool { return true }, nil); err != nil {
		t.Error(err)
	}
}
