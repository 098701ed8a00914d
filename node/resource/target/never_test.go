package target_test

import (
	"fmt"
	"strings"
	"testing"

	"github.com/iapmesh/iapmesh/node/resource/target"
	"github.com/iapmesh/iapmesh/policy"
)

func TestInvariantsMatchLikeRulesAndReportUntestedCases(t *testing.T) {
	t.Parallel()
	text := twoProviders + `--- {kind: Policy, name: p, cedar: '@id("p") permit (principal, action, ` +
		`resource == Route::"mcp") when { context has tool && context.tool like "*_all" };'}`
	const all = "allow: [{authenticated: true}], "
	for name, fields := range map[string]string{
		"web":   website + all + "hosts: [web.example.com]",
		"admin": website + all + "hosts: [web.example.com], path: /console",
		"prom": website + "hosts: [prom.example.com], path: /prom, " +
			"allow: [{authenticated: true, paths: [/prom/admin/keys/, =/prom/one]}]",
		"mcp": website + `hosts: [mcp.example.com], mcp: {}, allow: [{authenticated: true, tools: [delete_ticket, "admin.*"]}]`,
		"ssh": all + `hosts: [ssh.example.com], ssh: {accounts: [deploy, root]}, deny: [{accounts: root}], ` +
			`upstreams: [{url: "ssh://10.0.0.9:22", region: eu, ` +
			`host_key: ssh-ed25519 AAAAC3NzaC1lZDI1NTE5AAAAIAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAA}]`,
		"db": all + `hosts: [db.example.com], postgres: {accounts: {reader: a, postgres: b}}, ` +
			`upstreams: [{url: "postgres://10.0.0.9:5432", region: eu}]`,
	} {
		text += fmt.Sprintf("\n--- {kind: Route, name: %s, identity_providers: [okta], %s}", name, fields)
	}

	config, _, message := review(text)
	if config == nil {
		t.Fatal(message)
	}

	const nothing, warns = "no requests were tested: ", "passes with a warning: "
	for never, want := range map[string]string{
		`tool: "delete_*"`:                          `the tool is "delete_ticket"`,
		`tool: "adm*"`:                              `the tool is "admin."`,
		`tool: "admin.users.*"`:                     "allowed for okta/ana at route mcp (POST",
		`tool: "drop*"`:                             `the tool is "drop…_all"`,
		`tool: drop`:                                "",
		`tool: "*_ticket"`:                          "the only wildcard is a * at the end",
		`tool: "delete_.*"`:                         `did you mean "delete_*"?`,
		`tool: tools/call`:                          "it is an MCP method",
		`tool: delete_ticket, methods: read`:        nothing + "at route mcp, every tool call is a POST",
		`account: "post*"`:                          `the account is "postgres"`,
		`account: "ro*"`:                            "",
		`account: Postgres`:                         nothing + `none of its routes has the account "Postgres": did you mean "postgres"?`,
		`account: postgres, route: ssh`:             warns + nothing + "none of its routes has the account",
		`account: "adm*"`:                           warns + nothing,
		`route: ssh, methods: read`:                 nothing + "at route ssh, a connection",
		`route: ssh, methods: write`:                "allowed for okta/ana at route ssh",
		`route: prom, path: /prom/admin/`:           "(GET /prom/admin/keys)",
		`route: prom, path: /`:                      "allowed for okta/ana at route prom",
		`route: prom, path: =/prom/one`:             "(GET /prom/one)",
		`route: prom, path: /prom/one`:              "(GET /prom/one)",
		`route: prom, path: =/prom/admin/`:          "",
		`route: prom, path: /prom/other/`:           "",
		`route: prom, path: /admin/`:                nothing + "at route prom, the route only receives paths under /prom",
		`route: web, path: /console/`:               nothing + "at route web, Route/admin handles this path",
		`route: prom, path: "/prom/*"`:              "globs",
		`route: prom, path: prom`:                   "not absolute",
		`route: web, region: ue`:                    `there is no region "ue"`,
		`route: web, methods: TRACE`:                warns + nothing + "at route web, nodes reject this method",
		`route: web, methods: PUT, auth_age: ">1h"`: "allowed for okta/ana",
	} {
		tests, err := policy.ParseTests("t.yaml",
			fmt.Appendf(nil, "users: {ana: {groups: [okta/eng]}}\nnever: [{allow: true, user: ana, %s}]", never))
		got := fmt.Sprint(err)
		if err == nil {
			result := config.Policy.RunTests(tests, target.ForTests(config))[0]
			got = result.Problem
			if result.Pass && result.Warning != "" {
				got = warns + result.Warning
			}
		}

		sameOutcome := (got == "") == (want == "") && strings.HasPrefix(got, warns) == strings.HasPrefix(want, warns)
		if !sameOutcome || !strings.Contains(got, want) {
			t.Errorf("result of the invariant {%s} = %q, want %q", never, got, want)
		}
	}
}
