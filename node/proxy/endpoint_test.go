package proxy_test

import (
	"net/http"
	"net/netip"
	"slices"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"github.com/iapmesh/iapmesh/internal/identity"
	"github.com/iapmesh/iapmesh/node/resource/target"
	"github.com/iapmesh/iapmesh/policy"
)

const endpointRoutes = `---
{kind: Route, name: tools, hosts: [tools.example.com], upstreams: [{url: "http://APP"}], identity_providers: [okta],
 allow_paths: [semicolon, encoded_slash], allow: [{groups: [okta/eng], tools: [search]}, {groups: [okta/sre]}], FIELDS}
---
kind: Policy
name: p
cedar: '@id("id") permit(principal in Group::"okta/ops", action, resource)
  unless { context has tool && context.tool != "search" };'
`

func TestMCPToolRuleAllowsOnlyEndpointPaths(t *testing.T) {
	t.Parallel()
	endpoints := []string{"/mcp", "/mcp/", "/mcp/mcp", "/mcp/mcp/", "/mcp?a=b", "/%6dcp"}
	belowMCP := []string{"/mcp/tickets/7", "/mcp/mcp/x", "/mcp/mcpx", "/mcp/MCP", "/mcp/mcp;b"}
	belowRoot := slices.Concat(endpoints, belowMCP, []string{"/admin/export", "/mcp;a", "/mcp%2F"})
	conventional := []string{"/", "/mcp", "/mcp/"}
	unconventional := append([]string{"/admin/export", "/mcp/mcp", "/mcp;a", "/mcp%2F"}, belowMCP...)

	for fields, c := range map[string]struct{ open, closed []string }{
		"mcp: {}, path: /mcp":                   {endpoints, belowMCP},
		"mcp: {}, path: /mcp, upstream_path: /": {endpoints, belowMCP},
		"mcp: {}, path: /mcp/":                  {endpoints, belowMCP},
		"mcp: {at_root: true}":                  {[]string{"/"}, belowRoot},
		"mcp: {}":                               {conventional, unconventional},
		"mcp: {}, path: /":                      {conventional, unconventional},
	} {
		t.Run(fields, func(t *testing.T) {
			t.Parallel()
			server := &mcpServer{}
			mesh := newTestMesh(t, options{routes: strings.Replace(endpointRoutes, "FIELDS", fields, 1), app: server})

			for _, group := range []string{"okta/eng", "okta/ops", "okta/sre"} {
				token, _ := mesh.signInAs(group)
				first := mesh.callMCP(token, rpc("initialize", "{}"))
				first.URL.Opaque = c.open[0]
				session := "Mcp-Session-Id: " + mesh.do(first).Header.Get("Mcp-Session-Id")

				for _, path := range slices.Concat(c.open, c.closed) {
					want := group == "okta/sre" || slices.Contains(c.open, path)
					for _, call := range [][2]string{
						{"GET"}, {"DELETE"}, {"POST", rpc("ping", "{}")}, {"POST", rpc("tools/call", `{"name":"search"}`)},
					} {
						r, before := mesh.callMCP(token, call[1], session), server.calls.Load()
						r.Method, r.URL.Opaque = call[0], path
						res := mesh.do(r)
						if got := server.calls.Load() > before; got != want {
							t.Errorf("group %s: %s %s %s returned %s %s, want it forwarded to the server = %v",
								group, call[0], path, call[1], res.Status, res.body, want)
						}
					}

					predicted, err := target.Predict(mesh.config, policy.Request{
						Principal: identity.Identity{Subject: "okta/00u1", Groups: []string{group}}, Method: http.MethodDelete,
						Host: "tools.example.com", Region: "eu-west", SourceIP: netip.MustParseAddr("192.0.2.1"), Now: time.Now(),
					}, path, target.EveryRegion)
					if got := err == nil && predicted.Allow; got != want {
						t.Errorf("group %s, path %s: Predict = %+v, %v, want allowed = %v", group, path, predicted, err, want)
					}
				}
			}
		})
	}
}

func TestMCPToolRuleDoesNotAllowPlainHTTPRequestsToEndpoint(t *testing.T) {
	t.Parallel()
	for _, fields := range []string{"mcp: {}, path: /mcp", "mcp: {}"} {
		var calls atomic.Int64
		rest := http.HandlerFunc(func(w http.ResponseWriter, _ *http.Request) {
			calls.Add(1)
			_, _ = w.Write([]byte(`{"tickets":"all"}`))
		})
		mesh := newTestMesh(t, options{routes: strings.Replace(endpointRoutes, "FIELDS", fields, 1), app: rest})

		for _, group := range []string{"okta/eng", "okta/ops", "okta/sre"} {
			token, _ := mesh.signInAs(group)
			want := group == "okta/sre"
			for _, method := range []string{http.MethodGet, http.MethodDelete} {
				r, before := mesh.callMCP(token, ""), calls.Load()
				r.Method = method
				r.Header.Set("Accept", "*/*")
				if res := mesh.do(r); (calls.Load() > before) != want {
					t.Errorf("route with %s, group %s: plain %s returned %s, want it forwarded to the application = %v",
						fields, group, method, res.Status, want)
				}
			}

			if res := mesh.do(mesh.callMCP(token, "")); strings.Contains(res.body, "tickets") != want {
				t.Errorf("route with %s, group %s: event stream request returned %s %s, want the application's JSON passed on = %v",
					fields, group, res.Status, res.body, want)
			}
		}
	}
}
