package resource_test

import (
	"strings"
	"testing"

	"github.com/iapmesh/iapmesh/internal/identity"
	"github.com/iapmesh/iapmesh/node/resource"
)

func TestFaultyProviderGroupSettingsAreRejectedOrCauseWarning(t *testing.T) {
	t.Parallel()
	const (
		oidc   = "oidc: {issuer: https://idp.example.com, client_id: c"
		saml   = "saml: {metadata_url: https://idp.example.com"
		gitHub = "preset: github\noidc: {client_id: c, client_secret: {secret: s}"
	)
	known := []identity.Identity{{Subject: "p/1", Groups: []string{"p/Acme"}}}

	for _, test := range []struct{ provider, group, want string }{
		{oidc + "}", "a;b", ""},
		{oidc + ", groups_separator: ';'}", "a,b", ""},
		{oidc + ", groups_separator: ';'}", "a;b", "oidc.groups_separator splits"},
		{saml + ", groups_separator: ';'}", "a;b", "saml.groups_separator splits"},
		{saml + ", groups_separator: comma}", "a", "no letters or digits"},
		{saml + "}\noidc: {groups_separator: ';'}", "a", "use saml.groups_separator"},
		{saml + ", name_id_format: Persistent}", "a", "must be persistent"},
		{gitHub + ", groups_separator: ';'}", "a", "GitHub sends each group separately"},
		{gitHub + "}", "acme", ""},
		{oidc + "}", "acme", "case-sensitive"},
	} {
		docs, err := resource.Parse("mesh.yaml", []byte("kind: IdentityProvider\nname: p\n"+test.provider+
			"\n---\nkind: Route\nname: r\nhosts: [r.example.com]\nanswer: {status: 200}\ndeny: [{groups: ['p/"+test.group+"']}]"))
		var c *resource.Configuration
		if err == nil {
			c, err = resource.Compile(docs, nil)
		}

		var warnings []string
		if err == nil {
			warnings, err = c.Review(docs, func(resource.Ref) bool { return true }, known)
		}
		if err != nil {
			warnings = append(warnings, err.Error())
		}

		if got := strings.Join(warnings, "\n"); !strings.Contains(got, test.want) || (got == "") != (test.want == "") {
			t.Errorf("%s, group %s: errors and warnings = %q, want %q", test.provider, test.group, got, test.want)
		}
	}
}

func TestEntraGroupReferencedByNameCausesWarning(t *testing.T) {
	t.Parallel()
	const id = "3f2504e0-4f89-11d3-9a0c-0305e82c3301"
	for _, test := range []struct{ tenant, rules, want string }{
		{id, "allow: [{groups: [p/" + id + "]}]", ""},
		{id, "allow: [{groups: [p/Sales]}]", "matches none of the affected users"},
		{id, "allow: [{authenticated: true}], deny: [{groups: [p/Sales]}]", "unknown on every route"},
		{"common", "allow: [{groups: [p/" + id + "]}]", "PROVIDER/TENANT/GROUP"},
		{"common", "allow: [{groups: [p/" + id + "/" + id + "]}], deny: [{groups: [p/" + id + "]}]", "may keep their access"},
		{"common", "allow: [{groups: [p/" + id + "/" + id + "]}], deny: [{groups: [p/" + id + "/Sales]}]", "unknown on every route"},
	} {
		docs, err := resource.Parse("mesh.yaml", []byte(`
{kind: Settings, name: mesh, issuer: "https://auth.example.com", sign_in_host: auth.example.com}
---
{kind: IdentityProvider, name: p, preset: entra,
 oidc: {issuer: "https://login.microsoftonline.com/`+test.tenant+`/v2.0", client_id: c}}
---
{kind: Route, name: r, hosts: [r.example.com], identity_providers: [p], answer: {status: 200}, `+test.rules+`}`))
		if err != nil {
			t.Fatal(err)
		}
		c, err := resource.Compile(docs, nil)
		if err != nil {
			t.Fatal(err)
		}

		warnings, err := c.Review(docs, func(resource.Ref) bool { return true }, nil)
		got := strings.Join(warnings, "\n")
		if err != nil || !strings.Contains(got, test.want) || (got == "") != (test.want == "") {
			t.Errorf("%s: warnings = %q, error %v; want the warning %q", test.rules, got, err, test.want)
		}
	}
}
