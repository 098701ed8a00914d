package proxy_test

import (
	"net/http"
	"slices"
	"strings"
	"testing"
)

// The OAuth flow of a user's MCP client is tested in integration/oauth_test.go.
func TestMCPRoutesTakeServicesAndNoIngress(t *testing.T) {
	t.Parallel()
	const host = "other.example.com"
	s := newServices(t, options{asking: "127.0.0.0/8"})
	token := "Bearer " + s.signed(host, s.now)
	ask := func() int {
		return s.ask(byParts(http.MethodGet, host, "/"), nil, map[string]string{"Authorization": token}).StatusCode
	}

	if got := ask(); got != http.StatusOK {
		t.Fatalf("an ingress asks about a route without mcp: %d", got)
	}

	s.apply(settingsYAML + strings.Replace(s.yaml, "name: other\n",
		"name: other\nmcp: {}\ncors: {origins: ['https://client.example']}\n", 1))
	if res := s.call(http.MethodDelete, host, token, nil); res.StatusCode != http.StatusOK {
		t.Errorf("a service: %d %s", res.StatusCode, res.body)
	}
	if r := s.kind("decision", 2)[1]; r.Detail["client"] != "service/ci" {
		t.Errorf("recorded %+v", r)
	}

	if got := ask(); got != http.StatusNotFound {
		t.Errorf("an ingress asks about an MCP route: %d", got)
	}

	r := s.request(http.MethodDelete, host, "/", nil)
	r.Header.Set("Origin", "https://client.example")
	if res := s.do(r); res.StatusCode != http.StatusUnauthorized ||
		!slices.Contains(res.Header["Access-Control-Expose-Headers"], "WWW-Authenticate") {
		t.Errorf("a client in a page cannot read the challenge: %d %v", res.StatusCode, res.Header)
	}
}
