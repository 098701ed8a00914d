package proxy_test

import (
	"fmt"
	"maps"
	"net/http"
	"strings"
	"sync/atomic"
	"testing"
	"time"
)

const askRoutes = routesYAML + `---
kind: Route
name: elsewhere
hosts: [wiki.example.com]
identity_providers: [okta]
allow: [{groups: [okta/finance], paths: [/public/, =/report.csv]}, {groups: [okta/finance], methods: read, paths: [/pages/]}]
---
kind: Route
name: report
hosts: [wiki.example.com]
path: /report
identity_providers: [okta]
allow: [{groups: [okta/auditors]}]
---
kind: Route
name: logs
hosts: [logs.example.com]
request_headers: {X-Scope-OrgID: finance, X-Debug: ""}
allow: [{anyone: true}]
`

// byURL returns the forward-auth headers with which nginx describes a request. byParts returns the headers
// that Caddy and Traefik use.
func byURL(method, host, uri string) map[string]string {
	return map[string]string{"X-Original-Url": "https://" + host + uri, "X-Original-Method": method}
}

func byParts(method, host, uri string) map[string]string {
	return map[string]string{"X-Forwarded-Proto": "https", "X-Forwarded-Host": host, "X-Forwarded-Uri": uri,
		"X-Forwarded-Method": method}
}

// forwardAuth sends a forward-auth request with the descriptive headers in as. Headers in more override
// them, and an empty value removes a header.
func (mesh *testMesh) forwardAuth(as map[string]string, cookie *http.Cookie, more map[string]string) response {
	mesh.t.Helper()
	r := mesh.request(http.MethodGet, "node-1.internal", "/oauth2/auth", cookie)
	r.Header.Set("X-Forwarded-For", "203.0.113.9")
	for _, set := range []map[string]string{as, more} {
		for name, value := range set {
			r.Header.Del(name)
			for line := range strings.SplitSeq(value, "\n") {
				if line != "" {
					r.Header.Add(name, line)
				}
			}
		}
	}
	return mesh.do(r)
}

func TestForwardAuthAllowsOrDeniesDescribedRequest(t *testing.T) {
	t.Parallel()
	mesh := newTestMesh(t, options{routes: askRoutes, ingresses: "127.0.0.0/8"})
	ana := mesh.ana()
	staff, _ := mesh.signInAs("okta/staff")
	page := map[string]string{"Accept": "text/html"}

	for name, tc := range map[string]struct {
		method, host, uri string
		cookie            *http.Cookie
		more              map[string]string
		parts, url        int // the expected status for each header style: byParts and byURL
	}{
		"a user with access":             {"GET", "billing.example.com", "/a?b=1", ana, nil, 200, 200},
		"with a port":                    {"GET", "billing.example.com:8443", "/", ana, nil, 200, 200},
		"a user without access":          {"GET", "billing.example.com", "/", staff, nil, 403, 403},
		"nobody, by a link":              {"GET", "billing.example.com", "/a?b=1&c", nil, page, 302, 401},
		"nobody, by a script":            {"POST", "billing.example.com", "/", nil, nil, 401, 401},
		"nobody, by a link, at an API":   {"GET", "api.example.com", "/", nil, page, 401, 401},
		"a host that is open":            {"GET", "open.example.com", "/", nil, nil, 200, 200},
		"a host that nobody knows":       {"GET", "nothing.example.com", "/", ana, nil, 404, 403},
		"no upstream":                    {"GET", "wiki.example.com", "/public/x", ana, nil, 200, 200},
		"another path":                   {"GET", "wiki.example.com", "/private/x", ana, nil, 403, 403},
		"the method that is asked about": {"POST", "wiki.example.com", "/pages/x", ana, nil, 403, 403},
		"and one that may":               {"HEAD", "wiki.example.com", "/pages/x", ana, nil, 200, 200},
		"a page in another format":       {"GET", "wiki.example.com", "/report.csv", ana, nil, 403, 403},
		"an encoded slash":               {"GET", "wiki.example.com", "/public%2Fx", ana, nil, 400, 403},
		"a dot segment":                  {"GET", "wiki.example.com", "/public/../private", ana, nil, 400, 403},
		"an encoded dot segment":         {"GET", "wiki.example.com", "/public/%2e%2e/private", ana, nil, 400, 403},
		"an empty segment":               {"GET", "wiki.example.com", "//public/x", ana, nil, 400, 403},
		"a path that is none":            {"GET", "wiki.example.com", "", ana, nil, 400, 403},
		"a host with a user":             {"GET", "wiki.example.com@open.example.com", "/", ana, nil, 400, 403},
		"a method in lower case":         {"get", "billing.example.com", "/", ana, nil, 405, 403},
		"the mesh's own path":            {"GET", "billing.example.com", "/.iapmesh/user", ana, nil, 404, 403},
		"the host for signing in":        {"GET", "auth.example.com", "/", ana, nil, 404, 403},
		"copied to where one may not": {"COPY", "wiki.example.com", "/public/x", ana,
			map[string]string{"Destination": "/report/x"}, 400, 403},
		"a WebSocket of another site": {"GET", "billing.example.com", "/", ana, map[string]string{
			"Sec-Websocket-Key": "x", "Origin": "https://evil.example", "Sec-Fetch-Site": "cross-site"}, 403, 403},
		"its own WebSocket": {"GET", "billing.example.com", "/", ana, map[string]string{
			"Sec-Websocket-Key": "x", "Origin": "https://billing.example.com", "Sec-Fetch-Site": "same-origin"}, 200, 200},
		"HTTP/2 behind the ingress": {"GET", "open.example.com", "/", nil, map[string]string{"Http2-Settings": "AAMAAABk"}, 400, 403},
		"no address of the user":    {"GET", "open.example.com", "/", nil, map[string]string{"X-Forwarded-For": ""}, 400, 403},
		"an address that is none":   {"GET", "open.example.com", "/", nil, map[string]string{"X-Forwarded-For": "203.0.113.9, unix:"}, 400, 403},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			if res := mesh.forwardAuth(byParts(tc.method, tc.host, tc.uri), tc.cookie, tc.more); res.StatusCode != tc.parts {
				t.Errorf("forward auth with X-Forwarded-* headers: status = %d, want %d: %s", res.StatusCode, tc.parts, res.body)
			}

			res := mesh.forwardAuth(byURL(tc.method, tc.host, tc.uri), tc.cookie, tc.more)
			if res.StatusCode != tc.url {
				t.Errorf("forward auth with X-Original-Url: status = %d, want %d: %s", res.StatusCode, tc.url, res.body)
			}

			to, want := res.Header.Get("Location"), ""
			if tc.parts == http.StatusFound {
				want = "/.iapmesh/sign_in?rd=%2Fa%3Fb%3D1%26c"
			}
			if to != want {
				t.Errorf("forward auth with X-Original-Url: Location = %q, want %q", to, want)
			}
		})
	}
}

func TestForwardAuthRejectsIncompleteOrMixedHeaders(t *testing.T) {
	t.Parallel()
	mesh := newTestMesh(t, options{routes: askRoutes, ingresses: "127.0.0.0/8"})
	ana := mesh.ana()
	parts, url := byParts("GET", "open.example.com", "/"), byURL("GET", "open.example.com", "/")

	for name, tc := range map[string]struct {
		as, more map[string]string
		want     int
	}{
		"nothing":          {nil, nil, 400},
		"no scheme":        {parts, map[string]string{"X-Forwarded-Proto": ""}, 400},
		"plain http":       {parts, map[string]string{"X-Forwarded-Proto": "http"}, 400},
		"plain WebSocket":  {parts, map[string]string{"X-Forwarded-Proto": "ws"}, 400},
		"no host":          {parts, map[string]string{"X-Forwarded-Host": ""}, 400},
		"no path":          {parts, map[string]string{"X-Forwarded-Uri": ""}, 400},
		"no method":        {parts, map[string]string{"X-Forwarded-Method": ""}, 400},
		"two hosts":        {parts, map[string]string{"X-Forwarded-Host": "open.example.com\nbilling.example.com"}, 400},
		"two hosts in one": {parts, map[string]string{"X-Forwarded-Host": "open.example.com, billing.example.com"}, 400},
		"a URL, no method": {url, map[string]string{"X-Original-Method": ""}, 403},
		"a URL by http":    {url, map[string]string{"X-Original-Url": "http://open.example.com/"}, 403},
		"two URLs":         {url, map[string]string{"X-Original-Url": "https://open.example.com/\nhttps://open.example.com/"}, 400},
		"a method, no URL": {url, map[string]string{"X-Original-Url": ""}, 400},
		// The user adds headers in the style that the ingress does not use.
		"a claimed URL":    {byParts("GET", "wiki.example.com", "/private"), url, 403},
		"a claimed path":   {byURL("GET", "wiki.example.com", "/private"), map[string]string{"X-Forwarded-Uri": "/public/x"}, 403},
		"a claimed method": {byURL("POST", "wiki.example.com", "/pages/x"), map[string]string{"X-Forwarded-Method": "GET"}, 403},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			if res := mesh.forwardAuth(tc.as, ana, tc.more); res.StatusCode != tc.want || res.Header.Get("Cookie") != "" {
				t.Errorf("forward auth: status = %d, want %d without a Cookie header: %s", res.StatusCode, tc.want, res.body)
			}
		})
	}
}

func TestForwardAuthReturnsHeadersForApplication(t *testing.T) {
	t.Parallel()
	mesh := newTestMesh(t, options{routes: askRoutes, ingresses: "127.0.0.0/8"})
	claimed := map[string]string{"X-Request-Id": "mine", "X-Forwarded-User": "eva@example.com", "X-Iapmesh-Jwt-Assertion": "forged",
		"X_Iapmesh_Jwt_Assertion": "forged", "X-Rewrite-Url": "/admin", "Proxy-Authorization": "Basic YTpi", "X-Mine": "kept"}
	cookie := map[string]string{"Cookie": "a=1; __Host-iapmesh_session=" + mesh.ana().Value + "; b=2"}
	maps.Copy(cookie, claimed)

	h := mesh.forwardAuth(byParts("GET", "billing.example.com", "/invoices?id=7"), nil, cookie).Header
	direct := mesh.get("billing.example.com", "/", mesh.ana()).echo(t).Headers
	for _, name := range []string{"X-Forwarded-User", "X-Forwarded-Groups", "X-Acme-Subject", "Remote-Name"} {
		if h.Get(name) == "" || h.Get(name) != direct.Get(name) {
			t.Errorf("forward-auth header %s = %q, want %q as in a proxied request", name, h.Get(name), direct.Get(name))
		}
	}

	for _, name := range []string{"X-Iapmesh-Jwt-Assertion", "Cf-Access-Jwt-Assertion"} {
		if strings.Count(h.Get(name), ".") != 2 {
			t.Errorf("forward-auth header %s = %q, want a JWT", name, h.Get(name))
		}
	}

	for name, want := range map[string]string{"Cookie": "a=1; b=2", "X-Forwarded-For": "203.0.113.9",
		"X-Forwarded-Host": "billing.example.com", "X-Forwarded-Proto": "https", "X-Iapmesh-Region": "eu-west",
		"X_iapmesh_jwt_assertion": "", "X-Rewrite-Url": "", "X-Forwarded-Uri": "", "Proxy-Authorization": ""} {
		if got := h[name]; len(got) != 1 || got[0] != want {
			t.Errorf("forward-auth header %s = %q, want %q", name, got, want)
		}
	}
	if got := h["X-Mine"]; got != nil {
		t.Errorf("the forward-auth response has X-Mine = %q, want unrelated headers left out", got)
	}

	r := mesh.awaitRecords("decision", 1)[0]
	if r.Route != "billing" || r.Host != "billing.example.com" || r.Path != "/invoices" || r.Method != "GET" ||
		r.SourceIP != "203.0.113.9" || r.Actor.Email != "ana@example.com" || r.Destination != "127.0.0.1" ||
		r.RequestID == "mine" || r.RequestID != h.Get("X-Request-Id") {
		t.Errorf("decision record = %+v, want the described request, with the mesh's own request ID", r)
	}

	// The mesh's own token is removed from Authorization, but the application's credentials pass through.
	for host, tc := range map[string]struct{ sent, want string }{
		"billing.example.com": {"Bearer " + mesh.ana().Value, ""}, "open.example.com": {"Basic YTpi", "Basic YTpi"},
	} {
		res := mesh.forwardAuth(byParts("GET", host, "/"), nil, map[string]string{"Authorization": tc.sent})
		if got := res.Header.Get("Authorization"); got != tc.want || res.StatusCode != http.StatusOK {
			t.Errorf("forward auth for %s: status = %d with Authorization %q, want 200 with %q",
				host, res.StatusCode, got, tc.want)
		}
	}

	h = mesh.forwardAuth(byParts("GET", "logs.example.com", "/"), nil, map[string]string{"X-Debug": "1", "X_Scope_OrgID": "hr"}).Header
	for name, want := range map[string]string{"X-Scope-Orgid": "finance", "X-Debug": "", "X_scope_orgid": ""} {
		if got := h[name]; len(got) != 1 || got[0] != want {
			t.Errorf("header %s from the route's request_headers = %q, want %q", name, got, want)
		}
	}

	// Forged identity headers are cleared for anonymous requests too.
	h = mesh.forwardAuth(byParts("GET", "open.example.com", "/"), nil, claimed).Header
	if got, sent := h["X-Iapmesh-Jwt-Assertion"]; !sent || got[0] != "" {
		t.Errorf("assertion header for an anonymous request = %q, want it present and empty", got)
	}
}

// A forward-auth request from any address but an ingress's is treated as an ordinary request. That includes
// trusted load balancers, because they forward whatever users send.
func TestForwardAuthIsAnsweredOnlyForConfiguredIngressAddresses(t *testing.T) {
	t.Parallel()
	for name, o := range map[string]options{
		"no ingress":      {},
		"another address": {ingresses: "10.0.0.0/8"},
		"a load balancer": {ingresses: "10.0.0.0/8", trusted: "127.0.0.0/8"},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			mesh := newTestMesh(t, o)
			r := mesh.request(http.MethodGet, "open.example.com", "/oauth2/auth", mesh.ana())
			for name, value := range byURL("GET", "billing.example.com", "/") {
				r.Header.Set(name, value)
			}

			res := mesh.do(r)
			if saw := res.echo(t); saw.Path != "/oauth2/auth" || saw.Headers.Get("X-Original-Url") != "" ||
				res.Header.Get("X-Iapmesh-Jwt-Assertion") != "" {
				t.Errorf("the application saw %+v and the client got the headers %v, want an ordinary proxied request without X-Original-Url, and no assertion for the client",
					saw, res.Header)
			}
			if res := mesh.forwardAuth(byURL("GET", "billing.example.com", "/"), mesh.ana(), nil); res.StatusCode != 404 {
				t.Errorf("forward-auth request to the node's own host name: status = %d, want 404", res.StatusCode)
			}
		})
	}
}

func TestRouteWithoutUpstreamServesOnlyForwardAuthRequests(t *testing.T) {
	t.Parallel()
	mesh := newTestMesh(t, options{routes: askRoutes, ingresses: "10.0.0.0/8"})
	if res := mesh.get("wiki.example.com", "/public/x", mesh.ana()); res.code() != "not_found" {
		t.Errorf("direct request to a route without upstreams = %d %s, want the code \"not_found\"",
			res.StatusCode, res.code())
	}
}

func TestForwardAuthFailsOnStaleViewOrAuditFailure(t *testing.T) {
	t.Parallel()
	disk := &disk{}
	var age atomic.Int64
	mesh := newTestMesh(t, options{ingresses: "127.0.0.0/8", files: disk.open,
		routes: strings.Replace(routesYAML, "hosts: [billing", "max_staleness: 5s\nhosts: [billing", 1),
		age:    func() (time.Duration, bool) { return time.Duration(age.Load()), true }})
	asks := func() response { return mesh.forwardAuth(byParts("GET", "billing.example.com", "/"), mesh.ana(), nil) }

	if res := asks(); res.StatusCode != http.StatusOK {
		t.Fatalf("forward auth with a fresh view = %d %s, want 200", res.StatusCode, res.body)
	}

	age.Store(int64(6 * time.Second))
	if res := asks(); res.StatusCode != http.StatusServiceUnavailable || res.code() != "stale" {
		t.Errorf("forward auth with a stale view = %d %s, want 503 \"stale\"", res.StatusCode, res.body)
	}

	age.Store(0)
	disk.failing.Store(true)
	if res := asks(); res.StatusCode != http.StatusServiceUnavailable || res.code() != "not_recorded" ||
		res.Header.Get("X-Iapmesh-Jwt-Assertion") != "" {
		t.Errorf("forward auth with a failing disk = %d %s, want 503 \"not_recorded\" without an assertion",
			res.StatusCode, res.body)
	}
}

func TestForwardAuthRenewsTokenOnlyIfOneCookieFits(t *testing.T) {
	t.Parallel()
	for name, tc := range map[string]struct {
		groups int // the number of the user's groups besides finance
		want   bool
	}{"few groups": {0, true}, "many groups": {150, false}} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			mesh := newTestMesh(t, options{ingresses: "127.0.0.0/8"})
			groups := []string{"okta/finance"}
			for i := range tc.groups {
				groups = append(groups, fmt.Sprintf("okta/%032d", i))
			}

			cookies, _ := mesh.renewable(40*time.Minute, nil, groups...)
			sent := make([]string, len(cookies))
			for i, c := range cookies {
				sent[i] = c.Name + "=" + c.Value
			}

			res := mesh.forwardAuth(byURL("GET", "billing.example.com", "/"), nil, map[string]string{"Cookie": strings.Join(sent, "; ")})
			if got := res.Header["Set-Cookie"]; res.StatusCode != http.StatusOK || (len(got) == 1) != tc.want || len(got) > 1 {
				t.Errorf("forward auth returned %d with %d cookies, want 200 with a single renewed cookie = %v",
					res.StatusCode, len(got), tc.want)
			}
		})
	}
}

func TestForwardAuthAcceptsWSSScheme(t *testing.T) {
	t.Parallel()
	mesh := newTestMesh(t, options{routes: askRoutes, ingresses: "127.0.0.0/8"})
	parts, url := byParts("GET", "billing.example.com", "/ws"), byURL("GET", "billing.example.com", "/ws")

	for name, tc := range map[string]struct {
		as, more map[string]string
		want     int
	}{
		"wss":             {parts, map[string]string{"X-Forwarded-Proto": "wss"}, 200},
		"capital letters": {parts, map[string]string{"X-Forwarded-Proto": "HTTPS"}, 200},
		"in a URL":        {url, map[string]string{"X-Original-Url": "WSS://billing.example.com/ws"}, 200},
		"of another site": {parts, map[string]string{"X-Forwarded-Proto": "wss", "Origin": "https://evil.example"}, 403},
	} {
		res := mesh.forwardAuth(tc.as, mesh.ana(), tc.more)
		if res.StatusCode != tc.want || tc.want == 200 && res.Header.Get("X-Forwarded-Proto") != "https" {
			t.Errorf("%s: status = %d, want %d, and X-Forwarded-Proto: https if allowed; headers: %v",
				name, res.StatusCode, tc.want, res.Header)
		}
	}
}
