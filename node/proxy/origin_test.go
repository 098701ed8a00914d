package proxy_test

import (
	"net/http"
	"strings"
	"testing"

	"github.com/coder/websocket"

	"github.com/iapmesh/iapmesh/audit"
)

// Each route has a different cross_origin setting. The placeholder TRUSTED is replaced with
// trusted_origins, which includes shop.example.com.
const originsYAML = `---
kind: Route
name: usual
hosts: [usual.example.com]
upstreams: [{url: http://APP}]
identity_providers: [okta]
allow: [{groups: [okta/finance]}]
TRUSTED
---
kind: Route
name: strict
hosts: [strict.example.com]
upstreams: [{url: http://APP}]
identity_providers: [okta]
allow: [{groups: [okta/finance]}]
cross_origin: refuse
TRUSTED
---
kind: Route
name: any
hosts: [any.example.com]
upstreams: [{url: http://APP}]
identity_providers: [okta]
allow: [{groups: [okta/finance]}]
cross_origin: allow
`

func TestCrossOriginSettingControlsCredentialedRequests(t *testing.T) {
	t.Parallel()
	mesh := newTestMesh(t, options{routes: strings.ReplaceAll(originsYAML, "TRUSTED",
		"trusted_origins: [https://shop.example.com, 'https://*.partner.example']")})
	cookie := mesh.ana()

	const ok, no = http.StatusOK, http.StatusForbidden
	const own, evil, sibling, shop = "https://HOST", "https://evil.example", "https://other.example.com",
		"https://shop.example.com"
	for name, tc := range map[string]struct {
		method, headers          string // HOST is replaced with the route's host
		usual, strict, webSocket int    // the expected status at the default route, at the strict route, and for a WebSocket at either
	}{
		"a program":                    {"POST", "", ok, ok, ok},
		"its own page":                 {"POST", "Origin: " + own + "\nSec-Fetch-Site: same-origin", ok, ok, ok},
		"its own page, old browser":    {"POST", "Origin: " + own, ok, ok, ok},
		"its own page, another port":   {"POST", "Origin: " + own + ":8443\nSec-Fetch-Site: same-site", ok, ok, ok},
		"its own page without Referer": {"POST", "Origin: null\nSec-Fetch-Site: same-origin", ok, ok, ok},
		"an image of its own": {"GET",
			"Sec-Fetch-Site: same-origin\nSec-Fetch-Mode: no-cors\nSec-Fetch-Dest: image", ok, ok, ok},
		"a typed address": {"GET",
			"Sec-Fetch-Site: none\nSec-Fetch-Mode: navigate\nSec-Fetch-Dest: document", ok, ok, ok},
		"another site":                 {"POST", "Origin: " + evil + "\nSec-Fetch-Site: cross-site", ok, no, no},
		"another site, old browser":    {"POST", "Origin: " + evil, ok, no, no},
		"a sibling host":               {"POST", "Origin: " + sibling + "\nSec-Fetch-Site: same-site", ok, no, no},
		"a sandbox":                    {"POST", "Origin: null\nSec-Fetch-Site: cross-site", ok, no, no},
		"a sandbox, old browser":       {"POST", "Origin: null", ok, no, no},
		"a name that begins like it":   {"POST", "Origin: " + own + ".evil.example", ok, no, no},
		"a user that is named like it": {"POST", "Origin: https://HOST@evil.example", ok, no, no},
		"what is no origin":            {"POST", "Origin: HOST", ok, no, no},
		"two origins":                  {"POST", "Origin: " + own + "\nOrigin: " + evil, ok, no, no},
		"two that disagree":            {"POST", "Origin: " + evil + "\nSec-Fetch-Site: same-origin", ok, no, no},
		"two that disagree otherwise":  {"POST", "Origin: " + own + "\nSec-Fetch-Site: cross-site", ok, no, no},
		"a link of another site": {"GET",
			"Sec-Fetch-Site: cross-site\nSec-Fetch-Mode: navigate\nSec-Fetch-Dest: document\nReferer: " + evil,
			ok, ok, no},
		"a form of another site": {"POST", "Origin: " +
			evil + "\nSec-Fetch-Site: cross-site\nSec-Fetch-Mode: navigate\nSec-Fetch-Dest: document", ok, no, no},
		"a frame in another site": {"GET",
			"Sec-Fetch-Site: cross-site\nSec-Fetch-Mode: navigate\nSec-Fetch-Dest: iframe", ok, no, no},
		"an image in another site": {"GET",
			"Sec-Fetch-Site: cross-site\nSec-Fetch-Mode: no-cors\nSec-Fetch-Dest: image\nReferer: " + evil + "/x",
			ok, no, no},
		"a preflight of another site": {"OPTIONS", "Origin: " + evil + "\nAccess-Control-Request-Method: PUT",
			ok, no, no},
		"a trusted host": {"POST", "Origin: " + shop + "\nSec-Fetch-Site: same-site", ok, ok, ok},
		"a trusted host's image": {"GET", "Sec-Fetch-Site: same-site\nSec-Fetch-Mode: no-cors\nReferer: " +
			shop + "/x", ok, ok, ok},
		"a trusted host, plain http": {"POST", "Origin: http://shop.example.com", ok, no, no},
		"any of a trusted site": {"POST", "Origin: https://a.partner.example\nSec-Fetch-Site: cross-site",
			ok, ok, ok},
		"deeper in a trusted site": {"POST", "Origin: https://b.a.partner.example", ok, no, no},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			for _, at := range []struct {
				host, upgrade string
				want          int
			}{
				{"usual", "", tc.usual}, {"strict", "", tc.strict}, {"any", "", ok},
				{"usual", "websocket", tc.webSocket}, {"strict", "WebSocket", tc.webSocket}, {"any", "websocket", ok},
			} {
				host := at.host + ".example.com"
				r := mesh.request(tc.method, host, "/", cookie)
				for line := range strings.Lines(strings.ReplaceAll(tc.headers, "HOST", host)) {
					name, value, _ := strings.Cut(strings.TrimSpace(line), ": ")
					r.Header[name] = append(r.Header[name], value)
				}
				if at.upgrade != "" {
					r.Method = http.MethodGet
					r.Header.Set("Connection", "Upgrade")
					r.Header.Set("Upgrade", at.upgrade)
				}
				if res := mesh.do(r); res.StatusCode != at.want || at.want == no && res.code() != "cross_origin" {
					t.Errorf("host %s, upgrade %q: response = %d %s, want status %d, with the code \"cross_origin\" if 403",
						host, at.upgrade, res.StatusCode, res.code(), at.want)
				}
			}
		})
	}
}

func TestCrossSiteWebSocketIsRefusedAndAudited(t *testing.T) {
	t.Parallel()
	mesh := newTestMesh(t, options{})
	dial := func(origin string) (*http.Response, error) {
		c, res, err := websocket.Dial(t.Context(), mesh.server.URL+"/ws", &websocket.DialOptions{
			Host: "billing.example.com", HTTPHeader: http.Header{"Cookie": {mesh.ana().String()}, "Origin": {origin}},
		})
		if err == nil {
			t.Cleanup(func() { c.CloseNow() })
		}
		return res, err
	}

	if res, err := dial("https://evil.example"); err == nil || res == nil ||
		res.StatusCode != http.StatusForbidden {
		t.Fatalf("cross-site WebSocket: got response %v and error %v, want 403", res, err)
	}

	if last := mesh.awaitRecords(audit.KindDecision, 1)[0]; last.Decision != audit.Deny ||
		last.Reason != `sent by a page of another origin: "https://evil.example"` ||
		last.Actor.Subject != "okta/00u1" {
		t.Errorf("decision record = %+v, want a deny for okta/00u1 that names the foreign origin", last)
	}
}

const corsYAML = `---
kind: Route
name: api
hosts: [api.example.com]
upstreams: [{url: http://APP}]
identity_providers: [okta]
allow: [{groups: [okta/finance], methods: [PUT]}]
cross_origin: refuse
cors: {origins: [https://app.example.com, 'https://*.partner.example']}
`

// Browsers send no cookies with a preflight request, and hide a response from scripts unless it has CORS
// headers. So preflights need no session, and refusals need the headers too.
func TestCORSAllowsOnlyListedOrigins(t *testing.T) {
	t.Parallel()
	mesh := newTestMesh(t, options{routes: corsYAML, ingresses: "10.0.0.0/8"})
	staff, _ := mesh.signInAs("okta/staff")
	send := func(mesh *testMesh, method, origin string, cookie *http.Cookie) response {
		r := mesh.request(method, "api.example.com", "/invoices/7", cookie)
		r.Header.Set("Origin", origin)
		r.Header.Set("Sec-Fetch-Mode", "cors")
		if method == http.MethodOptions {
			r.Header.Set("Access-Control-Request-Method", "PUT")
			r.Header.Set("Access-Control-Request-Headers", "content-type,x-csrf-token")
		}
		return mesh.do(r)
	}

	const app, partner, evil = "https://app.example.com", "https://a.partner.example", "https://evil.example"
	for name, tc := range map[string]struct {
		method, origin string
		cookie         *http.Cookie
		status         int
		shared         bool
	}{
		"a preflight request":     {http.MethodOptions, app, nil, http.StatusNoContent, true},
		"of a wildcard":           {http.MethodOptions, partner, nil, http.StatusNoContent, true},
		"of another origin":       {http.MethodOptions, evil, nil, http.StatusUnauthorized, false},
		"a request":               {http.MethodPut, app, mesh.ana(), http.StatusOK, true},
		"of a user who may not":   {http.MethodPut, app, staff, http.StatusForbidden, true},
		"of nobody":               {http.MethodPut, app, nil, http.StatusUnauthorized, true},
		"a request of another":    {http.MethodPut, evil, mesh.ana(), http.StatusForbidden, false},
		"of another, not allowed": {http.MethodPut, evil, staff, http.StatusForbidden, false},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			res := send(mesh, tc.method, tc.origin, tc.cookie)
			want := ""
			if tc.shared {
				want = tc.origin
			}
			if res.StatusCode != tc.status || res.Header.Get("Access-Control-Allow-Origin") != want ||
				(res.Header.Get("Access-Control-Allow-Credentials") == "true") != tc.shared || res.Header.Get("Vary") != "Origin" {
				t.Errorf("response = %d %v, want status %v, Vary: Origin, and CORS headers for the origin = %v",
					res.StatusCode, res.Header, tc.status, tc.shared)
			}
			if res.StatusCode == http.StatusNoContent && (res.Header.Get("Access-Control-Allow-Methods") != "PUT" ||
				res.Header.Get("Access-Control-Allow-Headers") != "content-type,x-csrf-token") {
				t.Errorf("preflight response headers = %v, want the requested method and headers allowed", res.Header)
			}
		})
	}

	// If the application sets its own Access-Control-Allow-Origin, the proxy keeps it.
	own := newTestMesh(t, options{routes: corsYAML, app: http.HandlerFunc(func(w http.ResponseWriter, _ *http.Request) {
		w.Header().Set("Access-Control-Allow-Origin", "https://only.example")
	})})
	if got := send(own, http.MethodPut, app, own.ana()).Header["Access-Control-Allow-Origin"]; len(got) != 1 || got[0] != "https://only.example" {
		t.Errorf("Access-Control-Allow-Origin = %q, want only the application's own https://only.example", got)
	}
}

// Many applications allow all origins with "*" by default, which browsers do not accept for a request with
// cookies.
func TestCORSReplacesApplicationWildcardWithListedOrigin(t *testing.T) {
	t.Parallel()
	mesh := newTestMesh(t, options{routes: corsYAML, app: http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		w.Header()["Access-Control-Allow-Origin"] = r.Header["Allowed"]
		w.Header().Set("Access-Control-Expose-Headers", "*")
		w.Header().Set("Vary", "Accept, origin")
		w.Header().Set("X-Total", "7")
	})})

	const app = "https://app.example.com"
	for name, tc := range map[string]struct {
		origin  string
		allowed []string
		want    string
	}{
		"all origins":        {app, []string{"*"}, app},
		"all origins, twice": {app, []string{"*", "*"}, app},
		"this origin":        {app, []string{app}, app},
		"another origin":     {app, []string{"https://only.example"}, "https://only.example"},
		"no script":          {"", []string{"*"}, "*"},
	} {
		r := mesh.request(http.MethodPut, "api.example.com", "/", mesh.ana())
		if r.Header["Allowed"] = tc.allowed; tc.origin != "" {
			r.Header.Set("Origin", tc.origin)
		}

		h, shared := mesh.do(r).Header, tc.want == app
		if got := h["Access-Control-Allow-Origin"]; len(got) != 1 || got[0] != tc.want || len(h["Vary"]) != 1 ||
			(h.Get("Access-Control-Allow-Credentials") == "true") != shared ||
			strings.Contains(h.Get("Access-Control-Expose-Headers"), "X-Total") != shared {
			t.Errorf("%s: response headers = %v, want Access-Control-Allow-Origin %q, one Vary, and credentials and X-Total exposed = %v",
				name, h, tc.want, shared)
		}
	}
}
