package target_test

import (
	"fmt"
	"strings"
	"testing"

	"github.com/iapmesh/iapmesh/node/resource"
	"github.com/iapmesh/iapmesh/node/resource/target"
	"github.com/iapmesh/iapmesh/policy"
)

const (
	serverKey = "host_key: ssh-ed25519 AAAAC3NzaC1lZDI1NTE5AAAAIAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAA"
	template  = `{server: "*", url: "ssh://*.prod.internal:22", ` + serverKey + "}"
	listed    = `{server: web-1, url: "ssh://10.0.0.1:22", ` + serverKey + `}, {server: db-1, url: "ssh://10.0.0.3:22", ` +
		serverKey + "}"
)

func fleetOf(t *testing.T, upstreams, fields string) *resource.Configuration {
	t.Helper()
	docs, err := resource.Parse("mesh.yaml", []byte(`
{kind: Settings, name: mesh, issuer: "https://a.example.com", sign_in_host: a.example.com, regions: [eu]}
--- {kind: IdentityProvider, name: okta, oidc: {issuer: "https://okta.example.com", client_id: c}}
--- {kind: Route, name: fleet, hosts: ["*.ssh.example.com"], identity_providers: [okta], upstreams: [`+upstreams+"], "+fields+"}"))
	if err != nil {
		t.Fatal(err)
	}
	c, err := resource.Compile(docs, nil)
	if err != nil {
		t.Fatal(err)
	}
	return c
}

// runTests runs the policy tests in text, and returns the problem that each test, and then each invariant,
// reports.
func runTests(t *testing.T, c *resource.Configuration, text string) (problems []string) {
	t.Helper()
	tests, err := policy.ParseTests("tests.yaml", []byte(text))
	if err != nil {
		t.Fatal(err)
	}
	for _, result := range c.Policy.RunTests(tests, target.ForTests(c)) {
		problems = append(problems, result.Problem)
	}
	return problems
}

func TestPolicyTestsCoverEachFleetServer(t *testing.T) {
	t.Parallel()
	const rules = "ssh: {accounts: [deploy, root]}, " +
		"allow: [{authenticated: true, accounts: deploy}, {groups: [okta/dba], servers: db-*}]"
	const request = `{name: a, expect: allow, request: {user: bob, GET: "ssh://root@fleet"%s}}`

	for _, upstreams := range []string{listed, template} {
		c := fleetOf(t, upstreams, rules)
		for test, want := range map[string]string{
			"tests: [" + fmt.Sprintf(request, ", server: db-1") + "]":           "",
			"tests: [" + fmt.Sprintf(request, ", server: web-1") + "]":          "expected allow, got deny",
			"tests: [" + fmt.Sprintf(request, ", server: Db.1") + "]":           "has no server",
			"tests: [" + fmt.Sprintf(request, "") + "]":                         "add server:",
			"never: [{allow: true, route: fleet, account: root}]":               "the server is db-",
			"never: [{allow: true, route: fleet, account: root, server: d*}]":   "the server is db-",
			"never: [{allow: true, route: fleet, account: root, server: db-1}]": "the server is db-1",
			"never: [{allow: true, route: fleet, account: root, server: web*}]": "",
		} {
			got := runTests(t, c, "users: {bob: {groups: [okta/dba]}}\n"+test)
			if len(got) != 1 || (got[0] == "") != (want == "") || !strings.Contains(got[0], want) {
				t.Errorf("upstreams %.20s: problems of %s = %q, want one containing %q (empty means it passes)",
					upstreams, test, got, want)
			}
		}
	}

	c := fleetOf(t, listed, rules)
	if got := runTests(t, c, "never: [{allow: true, server: bd-1}]"); !strings.Contains(got[0], `no server "bd-1"`) {
		t.Errorf("problems of an invariant for an unknown server = %q, want `no server \"bd-1\"`", got)
	}
}

func TestInvariantMatchesPersonalAccounts(t *testing.T) {
	t.Parallel()
	c := fleetOf(t, template, "ssh: {personal_accounts: {provider: okta, claim: unix}}, "+
		"allow: [{authenticated: true, accounts: [(own)]}]")
	for account, broken := range map[string]bool{"(own)": true, "acosta": true, "a*": true, "b*": false} {
		got := runTests(t, c, "users: {ana: {subject: okta/1, claims: {unix: acosta}}}\n"+
			"never: [{allow: true, user: ana, account: "+account+"}]")
		if strings.HasPrefix(got[0], "allowed for okta/1") != broken {
			t.Errorf("problems of the invariant for account %s = %q, want a violation = %v", account, got, broken)
		}
	}
}
