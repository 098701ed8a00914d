package proxy_test

import (
	"io"
	"net/http"
	"slices"
	"strings"
	"testing"

	"github.com/iapmesh/iapmesh/audit"
	"github.com/iapmesh/iapmesh/testkit/waittest"
)

func TestMCPToolRuleStillAllowsHandshakeAndListMethods(t *testing.T) {
	t.Parallel()
	const all = `{"logging":{},"tools":{},"completions":{},"resources":{"subscribe":true},"prompts":{}}`
	routes := strings.NewReplacer("UPSTREAMS", "{url: http://APP}", "{groups: [okta/sre]}]",
		"{groups: [okta/sre]}]\ndeny: [{groups: [okta/temps], tools: [tasks/cancel]}]").Replace(mcpRoutes)
	mesh := newTestMesh(t, options{routes: routes, app: http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		result := `"of the server"`
		if body, _ := io.ReadAll(r.Body); strings.Contains(string(body), "initialize") ||
			strings.Contains(string(body), "discover") {
			result = `{"capabilities":` + all + `}`
		}
		_, _ = io.WriteString(w, `{"jsonrpc":"2.0","id":7,"result":`+result+`}`)
	})})

	const few = `"capabilities":{"tools":{},"resources":{"subscribe":false},"prompts":{}}`
	for _, c := range []struct{ groups, method, want string }{
		{"okta/sre", "initialize", all},
		{"okta/sre", "resources/list", "of the server"},
		{"okta/eng", "initialize", few},
		{"okta/eng", "server/discover", few},
		{"okta/eng", "resources/list", `"id":7,"result":{"resources":[],`},
		{"okta/eng", "resources/templates/list", `"result":{"resourceTemplates":[],`},
		{"okta/eng", "prompts/list", `"result":{"prompts":[],`},
		{"okta/eng", "tasks/list", `"result":{"tasks":[],`},
		{"okta/eng", "resources/read", `"code":403`},
		{"okta/eng", "logging/setLevel", `"code":403`},
		{"okta/eng", "tasks/get", "of the server"},
		{"okta/eng", "tasks/result", "of the server"},
		{"okta/eng", "tasks/update", "of the server"},
		{"okta/eng", "tasks/cancel", "of the server"},
		{"okta/eng okta/temps", "tasks/get", "of the server"},
		{"okta/eng okta/temps", "tasks/cancel", `"code":403`},
		{"okta/sales", "tasks/get", `"code":403`},
	} {
		token, _ := mesh.signInAs(strings.Fields(c.groups)...)
		res := mesh.do(mesh.callMCP(token, rpc(c.method, "{}")))
		if res.StatusCode != http.StatusOK || !strings.Contains(res.body, c.want) {
			t.Errorf("groups %s, method %s: response = %s %s, want 200 with %s",
				c.groups, c.method, res.Status, res.body, c.want)
		}
		if c.want != `"code":403` {
			continue
		}
		if r := mesh.decisionsOf(res); len(r) != 1 || r[0].Detail["tool"] != c.method {
			t.Errorf("groups %s, method %s: decision records = %+v, want one with the method as its tool",
				c.groups, c.method, r)
		}
	}
}

func TestMCPAuditRecordsIncludeResourceURIAndToolError(t *testing.T) {
	t.Parallel()
	mesh := newTestMesh(t, options{routes: strings.ReplaceAll(mcpRoutes, "UPSTREAMS", "{url: http://APP}"),
		app: http.HandlerFunc(func(w http.ResponseWriter, _ *http.Request) {
			_, _ = io.WriteString(w, `{"jsonrpc":"2.0","id":7,"result":{"isError":true}}`)
		})})
	token, _ := mesh.signInAs("okta/sre")

	res := mesh.do(mesh.callMCP(token, rpc("tools/call", `{"name":"search"}`)))
	waittest.Eventually(mesh.t, "a record says that the tool has failed", func() bool {
		return slices.ContainsFunc(append(mesh.awaitRecords(audit.KindOutcome, 0), mesh.decisionsOf(res)...),
			func(r audit.Record) bool { return r.Reason == "the tool has reported an error" })
	})

	res = mesh.do(mesh.callMCP(token, rpc("resources/read", `{"uri":"file:///payroll"}`)))
	if r := mesh.decisionsOf(res); len(r) != 1 || r[0].Detail["resource"] != "file:///payroll" {
		t.Errorf("decision records = %+v, want one with the resource file:///payroll", r)
	}
}
