package access_test

import (
	"strings"
	"testing"

	"github.com/iapmesh/iapmesh/node/resource/target"
	"github.com/iapmesh/iapmesh/policy"
	"github.com/iapmesh/iapmesh/testkit/must"
)

func TestPolicyInvariantWarnsAboutLikelyMisspelling(t *testing.T) {
	t.Parallel()
	for _, tc := range []struct{ protocol, rule, never, want string }{
		{"web", "paths: [/admin/users/]", "path: /admin", `path "/admin/" instead of "/admin"`},
		{"web", "paths: [/admin/users/]", "path: /admins", `path "/admin/"`},
		{"web", "paths: [/admin/]", "path: /Admin/users/", `path "/admin/users/"`},
		{"web", "paths: [/admin/]", "path: =/amdin", `path "=/admin"`},
		{"web", "paths: [/users/7/keys/]", `path: "/users/{id}/keys/"`, `path "/users/7/keys/"`},
		{"mcp", "tools: [delete_ticket]", "tool: deleteTicket", `tool "delete_ticket"`},
		{"mcp", "tools: [delete_ticket]", "tool: delete_", `tool "delete_*"`},
		{"mcp", "tools: [delete_ticket]", `tool: "Delete*"`, `tool "delete_*"`},
		{"mcp", "tools: [delete_ticket]", "tool: mcp__desk__delete_ticket", `tool "delete_ticket"`},
		{"mcp", `tools: ["delete_*"]`, "tool: Delete_all", `tool "delete_all"`},
		{"ssh", `servers: ["prod-*"]`, "server: prod", `server "prod-*"`},
		{"ssh", "servers: [db-1]", "server: db1", `server "db-1"`},
		{"ssh", "accounts: [root]", "account: rooot", `account "root"`},
		{"web", "ips: [10.1.2.0/24]", "ip: 10.1.0.0", "not a network. With ip 10.1.2.0"},

		{"web", "ips: [10.1.2.0/24]", "ip: 10.2.0.0", ""},
		{"web", "ips: [10.1.2.0/24]", "ip: 10.1.0.1", ""},
		{"web", "paths: [/admin/users/]", "path: =/admin", ""},
		{"web", "paths: [/docs/]", "path: /admin", ""},
		{"web", "paths: [/admin/users/], methods: read", "path: /admin, methods: write", ""},
		{"web", "paths: [/api/v1/]", "path: /api/v2/", ""},
		{"web", "paths: [/app/]", "path: /api/", ""},
		{"mcp", "tools: [get_key]", "tool: set_key", ""},
		{"ssh", "servers: [db-1]", "server: db-2", ""},
	} {
		config := compileMesh(t, withApp(tc.protocol, "allow: [{groups: [okta/eng], "+tc.rule+"}]"))
		tests, err := policy.ParseTests("tests.yaml", []byte("never: [{allow: true, route: app, "+tc.never+"}]"))
		must.Do(t, err)

		got := config.Policy.RunTests(tests, target.ForTests(config))[0]
		if !got.Pass || got.NotProven != "" || !strings.Contains(got.Warning, tc.want) || tc.want == "" && got.Warning != "" {
			t.Errorf("never test {%s} with rule {%s} = %+v, want a proven pass with the warning %q",
				tc.never, tc.rule, got, tc.want)
		}
	}
}
