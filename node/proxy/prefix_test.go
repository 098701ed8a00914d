package proxy_test

import (
	"fmt"
	"net/http"
	"net/http/httptrace"
	"net/textproto"
	"slices"
	"strings"
	"testing"
)

// Each route is named after what it does to the path prefix.
const prefixesYAML = `---
kind: Route
name: strip
hosts: [tools.example.com]
path: /prom
upstream_path: /
upstreams: [{url: http://APP}]
allow_paths: [encoded_slash, double_slash, semicolon, backslash]
allow: [{anyone: true}]
---
kind: Route
name: add
hosts: [add.example.com]
upstream_path: /public/
upstreams: [{url: http://APP}]
allow_paths: [encoded_slash, double_slash]
allow: [{anyone: true}]
---
kind: Route
name: replace
hosts: [tools.example.com]
path: /x/café
upstream_path: /café
upstreams: [{url: http://APP}]
allow: [{anyone: true}]
`

func TestRouteReplacesPathPrefix(t *testing.T) {
	t.Parallel()
	mesh := newTestMesh(t, options{routes: prefixesYAML})
	const bad = "" // the request must be rejected

	for _, tc := range []struct{ host, target, want, prefix string }{
		{"tools", "/prom/graph?a=/prom/%2f", "/graph?a=/prom/%2f", "/prom"},
		{"tools", "/prom", "/", "/prom"}, {"tools", "/prom?", "/?", "/prom"}, {"tools", "/prom/", "/", "/prom"},
		{"tools", "/pr%6Fm/a%20b/", "/a%20b/", "/prom"}, {"tools", "/prom/prom", "/prom", "/prom"},
		{"tools", "/prom/a%2Fb", "/a%2Fb", "/prom"}, {"tools", "/prom/a//b;c=%5Cd", "/a//b;c=%5Cd", "/prom"},
		{"tools", "/x/caf%C3%A9/a", "/caf%C3%A9/a", "/x"}, {"tools", "/x/caf%c3%a9", "/caf%C3%A9", "/x"},
		{"add", "/", "/public/", ""}, {"add", "/a/b%2fc", "/public/a/b%2fc", ""},
		// The prefix to replace must be the same in every interpretation of the path.
		{"tools", "/prom%2Fgraph", bad, ""}, {"tools", "/prom%5Cgraph", bad, ""}, {"tools", "//prom/graph", bad, ""},
		{"tools", "/prom;a=b/graph", bad, ""}, {"tools", "/prom;a", bad, ""},
		// After a leading empty segment, the next segment would be read as a host name.
		{"tools", "/prom//evil/graph", bad, ""}, {"tools", "/prom/%2Fevil/graph", bad, ""},
		{"tools", "/prom/%5Cevil/graph", bad, ""}, {"add", "//a", bad, ""},
		{"tools", "/prom/../admin", bad, ""}, {"tools", "/prom/%2e%2e/admin", bad, ""},
		{"tools", "/prom/..%2fadmin", bad, ""}, {"tools", "/prom/..%5cadmin", bad, ""}, {"tools", "/prom%2F..%2Fadmin", bad, ""},
		// Windows treats full-width dots as ordinary dots.
		{"add", "/%EF%BC%8E%EF%BC%8E/admin", bad, ""}, {"add", "/a/%EF%BC%8E%EF%BC%8E/b", "/public/a/%EF%BC%8E%EF%BC%8E/b", ""},
	} {
		t.Run(tc.host+tc.target, func(t *testing.T) {
			t.Parallel()

			status, body := mesh.sendRaw(fmt.Sprintf("GET %s HTTP/1.1\r\nHost: %s.example.com\r\nConnection: close\r\n\r\n", tc.target, tc.host))
			if tc.want == bad {
				if status != http.StatusBadRequest {
					t.Errorf("status = %d, want 400: %s", status, body)
				}
				return
			}

			shown := strings.Contains(body, `"X-Forwarded-Prefix"`)
			if status != http.StatusOK || !strings.Contains(body, `"request_uri": `+quoted(tc.want)) || shown != (tc.prefix != "") ||
				shown && !strings.Contains(body, `"`+tc.prefix+`"`) {
				t.Errorf("status = %d, want 200 with the request URI %s and X-Forwarded-Prefix %q at the application: %s",
					status, tc.want, tc.prefix, body)
			}
		})
	}
}

// Without the trailing slash, a page at /prom would load static/a.js from /static instead of /prom/static.
func TestBrowserIsRedirectedToPrefixWithTrailingSlash(t *testing.T) {
	t.Parallel()
	mesh := newTestMesh(t, options{routes: prefixesYAML})
	r := mesh.request(http.MethodGet, "tools.example.com", "/prom?a=b", nil)
	r.Header.Set("Accept", "text/html")

	if res := mesh.do(r); res.StatusCode != http.StatusTemporaryRedirect ||
		res.Header.Get("Location") != "http://tools.example.com/prom/?a=b" {
		t.Errorf("response = %d with Location %q, want 307 to http://tools.example.com/prom/?a=b",
			res.StatusCode, res.Header.Get("Location"))
	}
}

func TestPathsInHeadersAreRewrittenForPrefix(t *testing.T) {
	t.Parallel()
	mesh := newTestMesh(t, options{routes: prefixesYAML, app: http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		for _, name := range []string{"Location", "Set-Cookie", "Destination", "Refresh", "Link"} {
			w.Header()[name] = r.Header[name]
		}
		w.WriteHeader(http.StatusFound)
	})})

	for _, tc := range []struct{ url, header, sent, want string }{
		{"tools.example.com/prom/", "Location", "/graph?g=/", "http://tools.example.com/prom/graph?g=/"},
		{"tools.example.com/prom/", "Location", "http://APP/?a", "http://tools.example.com/prom/?a"},
		{"tools.example.com/prom/", "Location", "http://APP", "http://tools.example.com/prom"},
		{"tools.example.com/prom/", "Location", "/prom/graph", "/prom/graph"}, // the application already includes the prefix
		{"tools.example.com/prom/", "Location", "//evil.example/", "//evil.example/"},
		{"tools.example.com/prom/", "Location", "https://okta.example.com/a", "https://okta.example.com/a"},
		{"tools.example.com/prom/", "Location", "graph", "graph"},
		{"tools.example.com/prom/", "Location", "//APP/a", "http://tools.example.com/prom/a"},
		{"tools.example.com/prom/", "Location", "/.iapmesh/sign_out?a=/", "/.iapmesh/sign_out?a=/"},
		{"tools.example.com/prom/", "Location", "http://APP/.iapmesh/sign_out", "http://tools.example.com/.iapmesh/sign_out"},
		{"tools.example.com/prom/", "Location", "/.iapmeshes", "http://tools.example.com/prom/.iapmeshes"},
		{"tools.example.com/prom/", "Refresh", "0; url=/login?a=b", "0; url=http://tools.example.com/prom/login?a=b"},
		{"tools.example.com/prom/", "Refresh", "1.5;URL = 'http://APP/a'", "1.5;URL = 'http://tools.example.com/prom/a'"},
		{"tools.example.com/prom/", "Refresh", "0,/a?url=b", "0,http://tools.example.com/prom/a?url=b"},
		{"tools.example.com/prom/", "Refresh", "0; url=/.iapmesh/sign_out", "0; url=/.iapmesh/sign_out"},
		{"tools.example.com/prom/", "Refresh", "30", "30"},
		{"tools.example.com/prom/", "Link", `<http://APP/a,b>; title="\"</c>", </d>; rel=next, <https://cdn.example/e>, </f`,
			`<http://tools.example.com/prom/a,b>; title="\"</c>", <http://tools.example.com/prom/d>; rel=next, ` +
				`<https://cdn.example/e>, </f`},
		{"add.example.com/", "Location", "/public/a", "http://add.example.com/a"},
		{"add.example.com/", "Location", "/public", "http://add.example.com/"},
		{"add.example.com/", "Location", "/public//evil.example/", "http://add.example.com//evil.example/"},
		{"add.example.com/", "Location", "/publicity", "/publicity"},
		{"tools.example.com/prom/", "Set-Cookie", "a=b; Path=/; Secure", "a=b; Path=/prom; Secure"},
		{"tools.example.com/prom/", "Set-Cookie", "a=b;path=/api", "a=b; Path=/prom/api"},
		{"tools.example.com/prom/", "Set-Cookie", "__Host-a=b; Path=/; Secure", "__Host-a=b; Path=/; Secure"},
		{"add.example.com/", "Set-Cookie", "a=b; Path=/public", "a=b; Path=/"},
		{"tools.example.com/prom/a", "Destination", "https://tools.example.com/prom/b%2Fc?d", "http://tools.example.com/b%2Fc?d"},
		{"add.example.com/a", "Destination", "/b", "http://add.example.com/public/b"},
	} {
		host, path, _ := strings.Cut(tc.url, "/")
		r := mesh.request("MOVE", host, "/"+path, nil)
		app := mesh.app.Listener.Addr().String()
		r.Header.Set(tc.header, strings.ReplaceAll(tc.sent, "APP", app))
		if got := mesh.do(r).Header[tc.header]; !slices.Equal(got, []string{tc.want}) {
			t.Errorf("request to %s: header %s with the value %s became %q, want %s", tc.url, tc.header, tc.sent, got, tc.want)
		}
	}

	r := mesh.request("MOVE", "tools.example.com", "/prom/a", nil)
	r.Header.Set("Destination", "https://tools.example.com/b")
	if res := mesh.do(r); res.StatusCode != http.StatusBadRequest {
		t.Errorf("MOVE to a destination outside the route: status = %d, want 400", res.StatusCode)
	}
}

func TestRedirectAndFixedResponseRoutesWorkWithoutUpstream(t *testing.T) {
	t.Parallel()
	mesh := newTestMesh(t, options{ingresses: "10.0.0.0/8", routes: strings.NewReplacer("https://new/", "https://new.example.com/").Replace(`---
kind: Route
name: moved
hosts: [old.example.com]
redirect: https://new/
allow_paths: [double_slash]
allow: [{anyone: true}]
---
kind: Route
name: below
hosts: [old.example.com]
path: /wiki
redirect: /docs/a b/
allow_paths: [double_slash]
allow: [{anyone: true}]
---
kind: Route
name: one
hosts: [old.example.com]
path: /help
redirect: https://new/help?from=https://old.example.com
allow: [{anyone: true}]
---
kind: Route
name: application
hosts: [app.example.com]
upstreams: [{url: http://APP}]
identity_providers: [okta]
allow: [{authenticated: true}]
---
kind: Route
name: robots
hosts: [app.example.com]
path: /robots.txt
answer: {status: 200, text: "User-agent: *"}
allow: [{anyone: true}]
---
kind: Route
name: closed
hosts: [app.example.com]
path: /api
answer: {status: 503, text: '{"closed": true}', content_type: application/json}
identity_providers: [okta]
allow: [{authenticated: true}]
`)})

	for _, tc := range []struct{ url, want string }{
		{"old.example.com/a%20b/c?d=e", "https://new.example.com/a%20b/c?d=e"},
		{"old.example.com/a//b", "https://new.example.com/a//b"},
		{"old.example.com:8443/wiki/c?d", "http://old.example.com:8443/docs/a%20b/c?d"},
		{"old.example.com/wiki", "http://old.example.com/docs/a%20b"},
		{"old.example.com/wiki//evil.example/", "refused"},
		{"old.example.com/help/me?a", "https://new.example.com/help?from=https://old.example.com"},
	} {
		host, path, _ := strings.Cut(tc.url, "/")
		res := mesh.do(mesh.request(http.MethodPost, host, "/"+path, nil))
		if got := res.Header.Get("Location"); tc.want == "refused" && res.StatusCode != http.StatusBadRequest ||
			tc.want != "refused" && (res.StatusCode != http.StatusTemporaryRedirect || got != tc.want) {
			t.Errorf("POST %s = %d with Location %q, want 307 to %s (400 for \"refused\")",
				tc.url, res.StatusCode, got, tc.want)
		}
	}

	for _, tc := range []struct {
		path   string
		cookie *http.Cookie
		status int
		kind   string
		body   string
	}{
		{"/robots.txt", nil, http.StatusOK, "text/plain; charset=utf-8", "User-agent: *\n"},
		{"/api/x", mesh.ana(), http.StatusServiceUnavailable, "application/json", "{\"closed\": true}\n"},
		{"/api/x", nil, http.StatusUnauthorized, "application/problem+json", ""},
	} {
		res := mesh.get("app.example.com", tc.path, tc.cookie)
		if res.StatusCode != tc.status || res.Header.Get("Content-Type") != tc.kind || tc.body != "" && res.body != tc.body {
			t.Errorf("GET %s = %d %s %q, want %v %s %q",
				tc.path, res.StatusCode, res.Header.Get("Content-Type"), res.body, tc.status, tc.kind, tc.body)
		}
	}

	if r := mesh.awaitRecords("outcome", 1)[0]; r.Status != http.StatusTemporaryRedirect {
		t.Errorf("first outcome record = %+v, want status 307", r)
	}
}

// If forward auth allowed the request, the ingress would forward it to the application, although the route
// defines a fixed response instead.
func TestForwardAuthRefusesRouteWithFixedResponse(t *testing.T) {
	t.Parallel()
	mesh := newTestMesh(t, options{ingresses: "127.0.0.0/8", routes: `---
kind: Route
name: closed
hosts: [app.example.com]
answer: {status: 503}
allow: [{anyone: true}]
`})
	if res := mesh.forwardAuth(byParts("GET", "app.example.com", "/"), nil, nil); res.StatusCode != http.StatusNotFound {
		t.Errorf("forward auth = %d %s, want 404", res.StatusCode, res.body)
	}
}

func TestEarlyHintsLinkHeaderGetsPathPrefixOnlyOnce(t *testing.T) {
	t.Parallel()
	mesh := newFarMesh(t, options{routes: farRoutesYAML,
		app: http.HandlerFunc(func(w http.ResponseWriter, _ *http.Request) {
			w.Header().Set("Link", "</inside/a.css>; rel=preload")
			w.WriteHeader(http.StatusEarlyHints)
		})}, "us")

	r, hint := mesh.request(http.MethodGet, "prefix.example.com", "/outside/", nil), ""
	mesh.do(r.WithContext(httptrace.WithClientTrace(r.Context(), &httptrace.ClientTrace{
		Got1xxResponse: func(_ int, h textproto.MIMEHeader) error {
			hint = h.Get("Link")
			return nil
		}})))

	if want := "<http://prefix.example.com/outside/a.css>; rel=preload"; hint != want {
		t.Errorf("Link header of the early hints = %s, want %s", hint, want)
	}
}
