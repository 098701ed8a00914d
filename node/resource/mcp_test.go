package resource_test

import (
	"strings"
	"testing"

	"github.com/iapmesh/iapmesh/node/resource"
)

func TestMCPRouteRejectsInvalidUpstreamsRedirectURIsAndMetadataHosts(t *testing.T) {
	t.Parallel()
	const app = `upstreams: [{url: "http://10.0.0.9:8080"}], `
	redirect := func(uri string) string { return app + `mcp: {redirect_uris: ["` + uri + `"]}` }
	metadata := func(host string) string { return app + `mcp: {metadata_hosts: ["` + host + `"]}` }

	for fields, refused := range map[string]string{
		app + "mcp: {}": "",
		redirect("https://claude.ai/api/mcp/auth_callback"): "",
		redirect("cursor://anysphere.cursor-mcp/oauth"):     "",
		metadata("claude.ai"):                               "",
		metadata("clients.example.com:8443"):                "",

		"mcp: {}":                        "requires upstreams",
		"answer: {status: 200}, mcp: {}": "requires upstreams",
		`upstreams: [{url: "tcp://10.0.0.9:22"}], mcp: {}`:                            "mcp: cannot be used with tcp://",
		redirect("http://client.example.com/"):                                        "mcp.redirect_uris",
		redirect("JavaScript://x/%0Aalert(1)"):                                        "mcp.redirect_uris",
		redirect("https://*.example.com/"):                                            "mcp.redirect_uris",
		redirect("https://example.com/#x"):                                            "mcp.redirect_uris",
		redirect("https://a@example.com/"):                                            "mcp.redirect_uris",
		redirect("https:///x"):                                                        "mcp.redirect_uris",
		redirect("/callback"):                                                         "mcp.redirect_uris",
		redirect("https://a.example/" + strings.Repeat("a", resource.MaxRedirectURI)): "mcp.redirect_uris",
		metadata("*.example.com"):                                                     "mcp.metadata_hosts",
		metadata("https://claude.ai"):                                                 "mcp.metadata_hosts",
		metadata("claude.ai:443"):                                                     "mcp.metadata_hosts",
	} {
		docs, err := resource.Parse("mesh.yaml", []byte("{kind: Route, name: t, hosts: [t.example.com], "+fields+"}"))
		switch {
		case refused != "" && (err == nil || !strings.Contains(err.Error(), refused)):
			t.Errorf("%.100s: got error %v, want one that contains %q", fields, err, refused)
		case refused == "" && (err != nil || docs[0].Spec.(*resource.Route).MCP == nil):
			t.Errorf("%s: got error %v, want a valid route with mcp", fields, err)
		}
	}
}
