package proxy_test

import (
	"net/http"
	"slices"
	"strings"
	"testing"

	"github.com/iapmesh/iapmesh/internal/wire/scheme"
	"github.com/iapmesh/iapmesh/keyring"
)

// routeWith returns a route for tools.example.com with the given protocol field, which may be empty.
func routeWith(protocol string) string {
	return "---\n{kind: Route, name: tools, hosts: [tools.example.com], upstreams: [{url: 'http://APP'}], " +
		"identity_providers: [okta], allow: [{groups: [okta/eng]}], " + protocol + "}\n"
}

// protocolFields maps each HTTP-based protocol to the route field that enables it. Tests must not modify
// it.
var protocolFields = map[string]string{"plain": "", "mcp": "mcp: {}", "kubernetes": "kubernetes: {}"}

func TestRequestEndsWhenItsRouteChangesProtocol(t *testing.T) {
	t.Parallel()
	for from, before := range protocolFields {
		for to, after := range protocolFields {
			if from == to {
				continue
			}
			t.Run(from+" to "+to, func(t *testing.T) {
				t.Parallel()
				server := &mcpServer{waiting: make(chan struct{}, 1)}
				mesh := newTestMesh(t, options{routes: routeWith(before), app: server})
				token, _ := mesh.signInAs("okta/eng")

				answered := make(chan response)
				go func() { answered <- mesh.do(mesh.callMCP(token, rpc("tools/call", `{"name":"wait_json"}`))) }()
				<-server.waiting

				mesh.apply(settingsYAML + routeWith(after))
				if res := <-answered; res.code() != "denied" {
					t.Errorf("response to the open request = %s %s, want the code \"denied\"", res.Status, res.body)
				}
			})
		}
	}
}

// A request may wait for a newer view, in which its route has changed to a protocol that does not accept
// cookies.
func TestCookieIsRejectedIfRouteBecomesMCPWhileRequestAwaitsView(t *testing.T) {
	t.Parallel()
	server := &mcpServer{}
	mesh := newTestMesh(t, options{routes: routeWith(""), app: server})
	cookie, _ := mesh.signInAs("okta/eng")

	older := *mesh.views.Load()
	for _, k := range older.Keyring.SigningKeys {
		if k.Kind != keyring.SigningAssertion {
			older.Revision.Index = k.Revision.Index - 1
		}
	}
	older.Keyring = keyring.NewSnapshot(older.Revision, keyring.Contents{Nodes: mesh.records.Nodes})

	newest := mesh.apply(settingsYAML + routeWith("mcp: {}"))
	mesh.views.set(&older)
	mesh.views.setOnceAwaited(newest)

	r := mesh.callMCP(nil, rpc("tools/call", `{"name":"search"}`))
	r.AddCookie(cookie)
	res := mesh.do(r)
	if res.StatusCode != http.StatusServiceUnavailable || !strings.Contains(res.body, "unknown_key") ||
		server.calls.Load() > 0 || mesh.views.Load() != newest {
		t.Errorf("response = %s %s with %d calls at the server, want 503 \"unknown_key\" and no call, after waiting for the newer view",
			res.Status, res.body, server.calls.Load())
	}
}

func TestEveryGatewaySchemeHasImplementation(t *testing.T) {
	t.Parallel()
	have, want := newTestMesh(t, options{}).proxy.GatewaySchemes(), scheme.Gateways()
	slices.Sort(have)
	slices.Sort(want)
	if !slices.Equal(have, want) {
		t.Errorf("schemes in newGateways = %q, want %q as in the table of schemes", have, want)
	}
}
