package main

import (
	"fmt"
	"net/http"
	"testing"

	"github.com/iapmesh/iapmesh/testkit/nodetest"
	"github.com/iapmesh/iapmesh/testkit/tier"
)

func TestExplainAndDiffAccountForDefaultMCPEndpoints(t *testing.T) {
	t.Parallel()
	tier.Long(t)

	mesh := nodetest.StartWithDevices(t, "eu-west")
	eu, l := mesh.In("eu-west"), addLaptops(newCommandLine(t, mesh))
	token, err := l.token(eu, "", "", 0)
	l.must(err)
	route := func(mcp, tools string) string {
		return fmt.Sprintf("{kind: Route, name: echo, hosts: [%s], mcp: {%s}, identity_providers: [dev], "+
			"upstreams: [{url: %q}], allow: [{authenticated: true, %s}]}", nodetest.EchoHost, mcp, l.server.URL, tools)
	}
	l.expectOutput(0, "only at / and /mcp", route("", "tools: [search]"), "apply", "-f", "-", "--wait")

	var refused []string
	for path, accept := range map[string]string{"/admin": "text/event-stream", "/mcp": "*/*"} {
		r, err := http.NewRequestWithContext(t.Context(), http.MethodGet, eu.URL(nodetest.EchoHost, path), nil)
		l.must(err)
		r.Header = http.Header{"Accept": {accept}, "Authorization": {"Bearer " + token}}
		resp, err := mesh.Browser().Client.Do(r)
		l.must(err)
		resp.Body.Close()
		if resp.StatusCode != http.StatusForbidden {
			t.Fatalf("status of GET %s = %s, want 403", path, resp.Status)
		}
		refused = append(refused, resp.Header.Get("X-Request-Id"))
	}

	atRoot := route("at_root: true", "tools: [search]")
	l.expectOutput(0, nodetest.EchoHost+"/mcp", atRoot, "diff", "-f", "-", "--requests", "0")
	l.expectOutput(0, "POST "+nodetest.EchoHost+"/ with tool (other)", route("", ""), "diff", "-f", "-", "--requests", "0")

	// With every tool allowed, the only access left to gain is outside the MCP endpoints.
	mesh.Apply(route("", `tools: ["*"]`))
	l.expectOutput(0, nodetest.EchoHost+"/x", route("", ""), "diff", "-f", "-", "--requests", "0")

	// The requests are explained with the configuration that was in force when they were made.
	mesh.Apply(atRoot)
	for _, id := range refused {
		l.eventually([]string{"at path / or /mcp, the endpoint for its tools  "}, "explain", id) // a table row
	}
}
