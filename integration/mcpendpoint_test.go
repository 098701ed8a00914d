package integration_test

import (
	"fmt"
	"net/http"
	"strings"
	"testing"

	"golang.org/x/oauth2"

	"github.com/iapmesh/iapmesh/testkit/nodetest"
)

func TestMCPRequestAtWrongPathExplainsFix(t *testing.T) {
	t.Parallel()
	mesh := nodetest.Start(t, "eu-west")
	px := mesh.AddNode("px", "proxy")
	server := mesh.Serve(http.HandlerFunc(func(w http.ResponseWriter, _ *http.Request) {
		fmt.Fprint(w, `{"jsonrpc":"2.0","id":1,"result":"served"}`)
	}))
	apply := func(path, who string) {
		mesh.Apply(fmt.Sprintf("{kind: Route, name: tickets, hosts: [%s], path: %s, mcp: {}, "+
			"identity_providers: [dev], allow: [{%s, tools: [search]}], upstreams: [{url: %q, ca: %q}]}",
			nodetest.EchoHost, path, who, server.URL, mesh.CertPEM()))
	}
	apply("/mcp", "authenticated: true")

	c := &mcpClient{t, mesh, mesh.Browser(), mesh.Browser().Client, oauth2.GenerateVerifier()}
	code := c.authorize(px)
	tokens := c.requireTokens("the code", func() (*oauth2.Token, error) { return c.redeem(px, code) })
	want := func(path, text string) {
		t.Helper()
		if resp, got := c.call(px, path, "Authorization", "Bearer "+tokens.AccessToken); !strings.Contains(got, text) {
			t.Errorf("MCP call at %s: got %s with body %q, want it to contain %q", path, resp.Status, got, text)
		}
	}
	warns := func() bool {
		for _, w := range mesh.Status().Warnings {
			if strings.Contains(w.Text, `route tickets refused MCP messages at "/mcp/v1"`) {
				return strings.Contains(w.Text, "set the route's path")
			}
		}
		return false
	}

	for _, path := range []string{"/mcp", "/mcp/", "/mcp/mcp", "/mcp/mcp/"} {
		want(path, served)
		address := px.URL(nodetest.EchoHost, "/.well-known/oauth-protected-resource"+path)
		_, metadata := c.send(c.http, http.MethodGet, address, "")
		if !strings.Contains(metadata, fmt.Sprintf(`"resource":%q`, px.URL(nodetest.EchoHost, path))) {
			t.Errorf("protected resource metadata for %s = %s, want that path as the resource", path, metadata)
		}
	}

	want("/mcp/v1", "not an MCP endpoint of route tickets: Connect to /mcp or /mcp/mcp")
	mesh.Eventually("the status warns", warns)

	apply("/mcp/v1", "authenticated: true")
	want("/mcp/v1", served)
	mesh.Eventually("the warning about the wrong path is gone", func() bool { return !warns() })

	apply("/mcp", "groups: [dev/nobody]")
	want("/mcp/v1", "You do not have access")

	// Once no route covers the rest of the host, other paths match no route at all.
	apply("/mcp", "authenticated: true")
	mesh.Apply(strings.Replace(mesh.Configuration(), "name: echo\n", "name: echo\npath: /echo\n", 1))
	for token, hint := range map[string]string{
		tokens.AccessToken: "not an MCP endpoint of route tickets",
		"made-up":          "An MCP client needs the full URL",
	} {
		resp, got := c.call(px, "/v1/mcp", "Authorization", "Bearer "+token,
			"Accept", "application/json, text/event-stream")
		if resp.StatusCode != http.StatusNotFound || !strings.Contains(got, hint) {
			t.Errorf("MCP call outside the route: got %s with body %q, want 404 with %q", resp.Status, got, hint)
		}
	}
}
