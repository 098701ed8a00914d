package proxy_test

import (
	"net/http"
	"net/netip"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/iapmesh/iapmesh/internal/identity"
	"github.com/iapmesh/iapmesh/internal/target"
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

func TestARuleForToolsOpensOnlyTheEndpoint(t *testing.T) {
	t.Parallel()
	belowMCP := []string{"/mcp/", "/mcp/tickets/7", "/mcp/mcp", "/mcp/a;b"}
	belowRoot := append([]string{"/mcp", "/admin/export", "/mcp;a", "/mcp%2F"}, belowMCP...)
	for fields, c := range map[string]struct{ open, closed []string }{
		"mcp: {}, path: /mcp":                   {[]string{"/mcp", "/mcp?a=b", "/%6dcp"}, belowMCP},
		"mcp: {}, path: /mcp, upstream_path: /": {[]string{"/mcp"}, belowMCP},
		"mcp: {}, path: /mcp/":                  {[]string{"/mcp", "/mcp/"}, belowMCP[1:]},
		"mcp: {at_root: true}":                  {[]string{"/"}, belowRoot},
		"mcp: {}":                               {open: belowRoot}, // as release 0.3 has stored them
		"mcp: {}, path: /":                      {open: belowRoot},
	} {
		t.Run(fields, func(t *testing.T) {
			t.Parallel()
			server := &mcpServer{}
			mesh := newTestMesh(t, options{routes: strings.Replace(endpointRoutes, "FIELDS", fields, 1), app: server})
			for _, group := range []string{"okta/eng", "okta/ops", "okta/sre"} {
				token, _ := mesh.signInAs(group)
				for _, path := range slices.Concat(c.open, c.closed) {
					want := group == "okta/sre" || slices.Contains(c.open, path)
					for _, call := range [][2]string{
						{"GET"}, {"DELETE"}, {"POST", rpc("ping", "{}")}, {"POST", rpc("tools/call", `{"name":"search"}`)},
					} {
						r, before := mesh.callMCP(token, call[1]), server.calls.Load()
						r.Method, r.URL.Opaque = call[0], path
						res := mesh.do(r)
						if got := server.calls.Load() > before; got != want {
							t.Errorf("%s: %s %s %s: %s %s", group, call[0], path, call[1], res.Status, res.body)
						}
					}
					predicted, err := target.Predict(mesh.config, policy.Request{
						Principal: identity.Identity{Subject: "okta/00u1", Groups: []string{group}}, Method: http.MethodDelete,
						Host: "tools.example.com", Region: "eu-west", SourceIP: netip.MustParseAddr("192.0.2.1"), Now: time.Now(),
					}, path, target.EveryRegion)
					if got := err == nil && predicted.Allow; got != want {
						t.Errorf("%s: %s: predicted %+v, %v", group, path, predicted, err)
					}
				}
			}
		})
	}
}
