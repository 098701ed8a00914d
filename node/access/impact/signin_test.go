package impact_test

import (
	"strings"
	"testing"

	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node/access/impact"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

func TestFindingsReportChangesThatAffectAdminSignIn(t *testing.T) {
	t.Parallel()
	c := impact.Change{Keyring: new(keyring.Snapshot)}
	before := strings.Replace(people, "oidc:", "preset: okta, oidc:", 1) +
		"---\n{kind: IdentityProvider, name: adfs, saml: {metadata_url: 'https://adfs.example.com'}}\n"
	oidc := func(field string) []string { return []string{"oidc: {", "oidc: {" + field + ", "} }
	saml, typo := []string{"saml: {", "saml: {groups_attribute: role, "}, []string{"acme/shop", "acme/shpo"}
	const jobs = "Service/ci: this change affects which jobs can sign in as ci with the owner role"

	for _, s := range []scenario{
		{[]string{"[console.", "[consloe."}, []string{"from console.example.com to consloe.example.com"}},
		{[]string{"//id.", "//di."}, []string{"IdentityProvider/corp: this change to oidc.issuer"}},
		{oidc("groups_claim: roles"), []string{"oidc.groups_claim affects how SSO owners (corp/platform)"}},
		{oidc("scopes: [openid, email]"), []string{"oidc.scopes"}},
		{typo, []string{jobs}},
		{[]string{"[deploy]", "[other]"}, []string{"Service/ci: this change removes the owner role"}},
		{edits: []string{"hosts: [", "hosts: [admin.example.com, "}},
		{edits: oidc("groups_claim: groups, email_claim: upn, scopes: [openid, groups]")},
		{edits: saml},
	} {
		s.check(t, c, before)
	}

	scenario{saml, []string{"saml.groups_attribute"}}.check(t, c, strings.Replace(before, "corp/", "adfs/", 1))
	scenario{oidc("groups_claim: roles, email_claim: upn"), []string{"to oidc.email_claim affects"}}.
		check(t, c, strings.Replace(before, "corp/platform", "'email:corp/ana@example.com'", 1))
	scenario{edits: typo}.check(t, c, strings.Replace(before, "[deploy]", "[other]", 1))

	c.Caller, c.Session = "service/ci", &iapmeshv1.AdminSession{Subject: "service/ci"}
	scenario{typo, []string{"Service/ci: you (service/ci) lose this session", jobs}}.check(t, c, before)
}

const withApp = people + `---
{kind: Route, name: app, hosts: [app.example.com], identity_providers: [corp], answer: {status: 200},
 allow: [{authenticated: true}]}`

func TestFindingsReportRouteThatPutsIdentityProviderBehindSignIn(t *testing.T) {
	t.Parallel()
	c := impact.Change{Keyring: new(keyring.Snapshot)}

	for _, s := range []scenario{
		{[]string{"[app.", "[id."}, []string{"Route/app: this route puts the identity provider corp behind"}},
		{edits: []string{"[app.", "[id.", "authenticated", "anyone"}},
		{edits: []string{"[app.", "[id.", "answer:", "path: /admin, answer:"}},
	} {
		s.check(t, c, withApp)
	}
	scenario{}.check(t, c, strings.Replace(withApp, "[app.", "[id.", 1))
}
