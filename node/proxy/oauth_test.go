package proxy_test

import (
	"net/http"
	"slices"
	"strings"
	"testing"
)

// The OAuth flow of a user's MCP client is tested in integration/oauth_test.go.
func TestMCPRouteAcceptsServicesButNotForwardAuth(t *testing.T) {
	t.Parallel()
	const host = "other.example.com"
	s := newServiceFixture(t, options{ingresses: "127.0.0.0/8"})
	token := "Bearer " + s.keyToken(host, s.now)
	ask := func() int {
		return s.forwardAuth(byParts(http.MethodGet, host, "/"), nil, map[string]string{"Authorization": token}).StatusCode
	}

	if got := ask(); got != http.StatusOK {
		t.Fatalf("forward auth for a route without mcp: status = %d, want 200", got)
	}

	s.apply(settingsYAML + strings.Replace(s.yaml, "name: other\n",
		"name: other\nmcp: {}\ncors: {origins: ['https://client.example']}\n", 1))
	if res := s.call(http.MethodDelete, host, token, nil); res.StatusCode != http.StatusOK {
		t.Errorf("a service's request to the MCP route = %d %s, want 200", res.StatusCode, res.body)
	}
	if r := s.awaitRecords("decision", 2)[1]; r.Detail["client"] != "service/ci" {
		t.Errorf("decision record = %+v, want the client service/ci", r)
	}

	if got := ask(); got != http.StatusNotFound {
		t.Errorf("forward auth for an MCP route: status = %d, want 404", got)
	}

	r := s.request(http.MethodDelete, host, "/", nil)
	r.Header.Set("Origin", "https://client.example")
	if res := s.do(r); res.StatusCode != http.StatusUnauthorized ||
		!slices.Contains(res.Header["Access-Control-Expose-Headers"], "WWW-Authenticate") {
		t.Errorf("cross-origin request without a token = %d %v, want 401 with WWW-Authenticate exposed to scripts",
			res.StatusCode, res.Header)
	}
}
