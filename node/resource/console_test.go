package resource_test

import (
	"strings"
	"testing"

	"github.com/iapmesh/iapmesh/internal/identity"
	"github.com/iapmesh/iapmesh/node/resource"
	"github.com/iapmesh/iapmesh/policy"
	"github.com/iapmesh/iapmesh/testkit/must"
)

func TestInvalidConsoleHostsAndRolesAreRejected(t *testing.T) {
	t.Parallel()
	const rest = `
---
{kind: IdentityProvider, name: okta, oidc: {issuer: "https://okta.example.com", client_id: mesh}}
---
{kind: Route, name: wiki, hosts: [wiki.example.com, "*.apps.example.com"], path: /docs, upstreams: [{url: "http://10.0.0.1"}]}`

	for console, want := range map[string]string{
		"hosts: [console.example.com], owners: [okta/platform]":      "",
		"hosts: [auth.example.com], owners: [okta/platform]":         "proxies serve auth.example.com for sign-in",
		"hosts: [wiki.example.com], owners: [okta/platform]":         "for Route/wiki",
		"hosts: [console.apps.example.com], owners: [okta/platform]": "for Route/wiki",
		`hosts: ["*.example.org"], owners: [okta/platform]`:          "must be a single lowercase host name",
		"hosts: [console.example.com]":                               "nobody could sign in",
		"owners: [okta/platform]":                                    "console.hosts: is required",
		"hosts: [console.example.com], owners: [platform]":           "PROVIDER/GROUP",
		"hosts: [console.example.com], viewers: [otka/platform]":     `no IdentityProvider "otka"`,
	} {
		docs, err := resource.Parse("mesh.yaml", []byte(`{kind: Settings, name: mesh, issuer: "https://auth.example.com", `+
			"sign_in_host: auth.example.com, console: {"+console+"}}"+rest))
		if err == nil {
			_, err = resource.Compile(docs, nil)
		}
		if (err == nil) != (want == "") || err != nil && !strings.Contains(err.Error(), want) {
			t.Errorf("console {%s}: got error %v, want %q (empty means no error)", console, err, want)
		}
	}
}

func TestConsoleRoleByEmailRequiresVerifiedEmailFromNamedProvider(t *testing.T) {
	t.Parallel()
	const kim, team = "email:okta/Kim@example.com", "okta/team@example.com"
	console := resource.Console{Owners: []string{kim, team}}
	policies := must.Get(policy.Compile(policy.Source{}))

	for name, tc := range map[string]struct {
		who  identity.Identity
		want string
	}{
		"verified":       {identity.Identity{Subject: "okta/1", Email: "kim@EXAMPLE.com"}, kim},
		"group member":   {identity.Identity{Subject: "okta/1", Groups: []string{team}}, team},
		"unverified":     {who: identity.Identity{Subject: "okta/1", UnverifiedEmail: "kim@example.com"}},
		"other provider": {who: identity.Identity{Subject: "github/1", Email: "kim@example.com"}},
		"Kelvin sign":    {who: identity.Identity{Subject: "okta/1", Email: "\u212aim@example.com"}},
		"as a subject":   {who: identity.Identity{Subject: "okta/Kim@example.com"}},
		"as a group":     {who: identity.Identity{Subject: "okta/1", Groups: []string{"okta/Kim@example.com", kim}}},
		"group address":  {who: identity.Identity{Subject: "okta/1", Email: "team@example.com"}},
	} {
		if got := strings.Join(console.EntriesFor(policies, &tc.who), " "); got != tc.want {
			t.Errorf("%s: EntriesFor = %q, want %q", name, got, tc.want)
		}
	}
}
