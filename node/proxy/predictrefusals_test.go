package proxy_test

import (
	"cmp"
	"net/http"
	"net/netip"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/iapmesh/iapmesh/node/proxy/assertion"
	"github.com/iapmesh/iapmesh/node/resource/target"
	"github.com/iapmesh/iapmesh/policy"
)

// Every route here allows anyone, so no refusal comes from a policy.
const refusingYAML = `---
{kind: Route, name: open, hosts: ["*.example.com"], upstreams: [{url: "http://APP"}], allow: [{anyone: true}]}
---
{kind: Route, name: admin, hosts: ["*.example.com"], path: /admin, upstreams: [{url: "http://APP"}], allow: [{anyone: true}]}
---
{kind: Route, name: fresh, hosts: [fresh.example.com], upstreams: [{url: "http://APP"}], allow: [{anyone: true}],
 max_staleness: 5s, on_stale: deny}
---
{kind: Route, name: tools, hosts: [tools.example.com], upstreams: [{url: "http://APP"}], allow: [{anyone: true}], mcp: {}}
---
{kind: Route, name: db, hosts: [a.example.com], upstreams: [{url: "tcp://127.0.0.1:1"}], allow: [{anyone: true}]}
`

// notPredicted lists the proxy's response codes that need no case in the test below, keyed by the reason.
var notPredicted = map[string]string{
	"the seeded comparisons have them":  "denied other_provider unauthenticated",
	"the tests of fleets compare it":    "no_such_server",
	"the tests of usernames compare it": "no_username",
	"by headers or the body": "cross_origin impersonation invalid_token not_for_pages not_in_frames old_client " +
		"not_reposted repost session_ended sign_in_outside slow_body unknown_session",
	"by the state of a node": "ended no_assertion no_gateway no_secret not_here not_ready not_recorded " +
		"not_understood other_region overloaded renewal_unavailable restored second_process unknown_key",
	"by what else the user has open": "too_many_connections too_much_data",
	"by what the user sent before":   "rate_limited",
	"by the application":             "loop_detected upstream_login upstream_timeout upstream_unreachable",
}

func TestEveryProxyRefusalIsPredictedOrListedAsExempt(t *testing.T) {
	t.Parallel()
	const age = time.Minute
	mesh := newTestMesh(t, options{routes: refusingYAML, app: &mcpServer{name: "app"},
		age: func() (time.Duration, bool) { return age, true }})
	mesh.apply(strings.Replace(settingsYAML, "sign_in_host", "device_url: https://device.example.com\nsign_in_host",
		1) + refusingYAML)

	seen := map[string]bool{}
	for _, tc := range []struct {
		method, host, path, tool string
		arrives                  bool
	}{
		{arrives: true}, {method: "PURGE", arrives: true}, {path: "/.iapmeshes", arrives: true},
		{path: "/.well-known/oauth-authorization-server", arrives: true},
		{host: "tools.example.com", method: "POST", tool: "search", arrives: true},
		{method: "TRACE"}, {method: "TRACK"}, {method: "CONNECT"}, {method: "delete"}, {method: "GET2"},
		{host: "a$b.example.com"}, {host: "example.net"}, {host: "auth.example.com"}, {host: "fresh.example.com"},
		{host: "device.example.com"},
		{path: "/a/../b"}, {path: "/a%2Fb"}, {path: "/Admin"}, {path: "/.iapmesh"}, {path: "/.iapmesh/user"},
		{path: "/%2Eiapmesh/user"}, {path: "/.iapmesh/tcp/1"}, {path: assertion.PathDocument}, {path: assertion.PathJWKS},
		{host: "tools.example.com", path: "/.well-known/oauth-authorization-server"},
		{host: "tools.example.com", path: "/.well-known/oauth-protected-resource/mcp"},
		{host: "tools.example.com", method: "PUT"}, {host: "tools.example.com", method: "HEAD"},
		{host: "tools.example.com", method: "POST", tool: "search "},
		{host: "tools.example.com", method: "GET", tool: "search"},
	} {
		body := ""
		if tc.tool != "" {
			body = rpc("tools/call", `{"name":"`+tc.tool+`"}`)
		}
		r := mesh.callMCP(nil, body)
		r.Method, r.Host = cmp.Or(tc.method, http.MethodGet), cmp.Or(tc.host, "a.example.com")
		r.URL.Opaque = cmp.Or(tc.path, "/")
		res := mesh.do(r)
		seen[res.code()] = true

		got, err := target.Predict(mesh.config, policy.Request{Anonymous: true, Method: r.Method, Host: r.Host,
			Region: "eu-west", SourceIP: netip.MustParseAddr("127.0.0.1"), Now: time.Now(), KeyringAge: age,
			Operation: policy.Operation{Tool: tc.tool}}, r.URL.Opaque, nil)
		if arrived := res.Header.Get("X-Instance") != ""; arrived != tc.arrives || arrived != (err == nil && got.Allow) {
			t.Errorf("case %+v: the proxy returned %s %s and Predict = %+v, %v; want both to match the case's arrives field",
				tc, res.Status, res.code(), got, err)
		}
	}

	for _, codes := range notPredicted {
		for code := range strings.FieldsSeq(codes) {
			seen[code] = true
		}
	}

	codes := answerCodes(t)
	for _, code := range codes {
		if !seen[code] {
			t.Errorf("the response code %s has no case in this test. Refuse through a function of node/resource/target that Screen or Decide calls, or explain in notPredicted why no command can predict it",
				code)
		}
	}
	if !slices.Contains(codes, "bad_method") {
		t.Errorf("response codes found in the proxy's source = %q, want bad_method among them", codes)
	}
}

// answerCodes extracts every response code from the proxy's source files.
func answerCodes(t *testing.T) (codes []string) {
	t.Helper()
	files, err := filepath.Glob("*.go")
	if err != nil {
		t.Fatal(err)
	}

	code := regexp.MustCompile(`\bcode: +"(\w+)"`)
	for _, file := range files {
		text, err := os.ReadFile(file)
		if err != nil {
			t.Fatal(err)
		}
		if !strings.HasSuffix(file, "_test.go") {
			for _, found := range code.FindAllSubmatch(text, -1) {
				codes = append(codes, string(found[1]))
			}
		}
	}
	return codes
}
