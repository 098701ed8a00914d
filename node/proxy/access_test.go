package proxy_test

import (
	"encoding/json"
	"fmt"
	"net/http"
	"net/http/httptest"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node/resource"
	"github.com/iapmesh/iapmesh/node/signin/session"
)

const browser = "text/html,application/xhtml+xml,application/xml;q=0.9,*/*;q=0.8"

func TestUnauthenticatedNavigationRedirectsAndOthersGet401(t *testing.T) {
	t.Parallel()
	mesh := newTestMesh(t, options{})
	const redirect, problem = http.StatusFound, http.StatusUnauthorized
	for name, tc := range map[string]struct {
		method, host string
		header       http.Header
		want         int
	}{
		"navigation": {"GET", "billing.example.com", http.Header{"Accept": {browser}}, redirect},
		"navigation, modern": {"GET", "billing.example.com",
			http.Header{"Accept": {browser}, "Sec-Fetch-Mode": {"navigate"}}, redirect},
		"HEAD":      {"HEAD", "billing.example.com", http.Header{"Accept": {browser}}, redirect},
		"no Accept": {"GET", "billing.example.com", nil, problem},
		"JSON": {"GET", "billing.example.com", http.Header{"Accept": {"application/json"}},
			problem},
		"fetch": {"GET", "billing.example.com",
			http.Header{"Accept": {browser}, "Sec-Fetch-Mode": {"cors"}}, problem},
		"XHR": {"GET", "billing.example.com",
			http.Header{"Accept": {browser}, "X-Requested-With": {"XMLHttpRequest"}}, problem},
		"form": {"POST", "billing.example.com", http.Header{"Accept": {browser}}, problem},
		"WebSocket": {"GET", "billing.example.com",
			http.Header{"Accept": {browser}, "Connection": {"Upgrade"}, "Upgrade": {"websocket"}}, problem},
		"api route": {"GET", "api.example.com", http.Header{"Accept": {browser}}, problem},
		"health checks are no key": {"GET", "billing.example.com",
			http.Header{"User-Agent": {"ELB-HealthChecker/2.0"}}, problem},
	} {
		t.Run(name, func(t *testing.T) {
			r := mesh.request(tc.method, tc.host, "/x", nil)
			if tc.header != nil {
				r.Header = tc.header
			}

			res := mesh.do(r)
			if res.StatusCode != tc.want {
				t.Fatalf("status %d, want %d", res.StatusCode, tc.want)
			}
			if tc.want == redirect && res.Header.Get("X-Begun-For") != "billing" {
				t.Errorf("response headers = %v, want a sign-in begun for the route billing", res.Header)
			}
			if tc.want == problem && (res.code() != "unauthenticated" || res.Header.Get("Location") != "") {
				t.Errorf("response headers = %v, want the response code \"unauthenticated\" and no Location", res.Header)
			}
			if res.Header.Get("X-Request-Id") == "" || res.Header.Get("X-Iapmesh-Region") != "eu-west" {
				t.Errorf("response headers = %v, want an X-Request-Id and X-Iapmesh-Region: eu-west", res.Header)
			}
		})
	}

	// Six requests are only counted. The other five get an HTML page, and each page has its own audit record.
	seen := slices.Sorted(slices.Values(mesh.refused.list()))
	want := slices.Concat(slices.Repeat([]string{"127.0.0.1 billing sign_in_required"}, 3),
		slices.Repeat([]string{"127.0.0.1 billing unauthenticated"}, 3))
	if !slices.Equal(seen, want) || len(mesh.refused.records) != 5 {
		t.Errorf("counted refusals = %v with %d individual records, want %v with 5", seen, len(mesh.refused.records), want)
	}

	mesh.auditLog.mu.Lock()
	defer mesh.auditLog.mu.Unlock()
	if len(mesh.auditLog.records) != 0 {
		t.Errorf("unauthenticated requests wrote %d records to the spool, want 0 so that a flood cannot fill it",
			len(mesh.auditLog.records))
	}
}

// Unauthenticated requests from programs have no audit record, so the response itself must give the reason.
func TestUnauthenticatedResponseExplainsMissingOrRevokedSession(t *testing.T) {
	t.Parallel()
	mesh := newTestMesh(t, options{})
	revokedCookie, sid := mesh.signInAs("okta/finance")
	mesh.revoke(sid)

	for want, cookie := range map[string]*http.Cookie{"You are not signed in.": nil,
		"Your session has expired or was revoked.": revokedCookie} {
		if res := mesh.get("billing.example.com", "/", cookie); res.StatusCode != 401 || !strings.Contains(res.body, want) {
			t.Errorf("response = %d %s, want 401 with %q", res.StatusCode, res.body, want)
		}
	}
}

func TestDeniedUserGets403WithoutRedirect(t *testing.T) {
	t.Parallel()
	mesh := newTestMesh(t, options{})
	cookie, _ := mesh.signInAs("okta/<b>staff")

	r := mesh.request(http.MethodGet, "billing.example.com", "/x", cookie)
	r.Header.Set("Accept", browser)
	res := mesh.do(r)
	id := res.Header.Get("X-Request-Id")

	if res.StatusCode != http.StatusForbidden || res.code() != "denied" || !strings.Contains(res.body, id) ||
		!strings.Contains(res.body, "ana@example.com") {
		t.Errorf("browser response = %d %v %s, want a 403 \"denied\" page with the request ID and the user's email",
			res.StatusCode, res.Header, res.body)
	}
	if !strings.Contains(res.body, `href="/.iapmesh/sign_in?account=other&amp;rd=%2Fx">Use another account`) {
		t.Errorf("the denial page has no link to use another account: %s", res.body)
	}
	if h := res.Header; h.Get("Cache-Control") != "no-store" ||
		!strings.Contains(h.Get("Content-Security-Policy"), "default-src 'none'") {
		t.Errorf("denial page headers = %v, want Cache-Control: no-store and a CSP with default-src 'none'", h)
	}

	var problem struct {
		Type, Code, Title string
		Status            int
		RequestID         string `json:"request_id"`
	}
	res = mesh.get("billing.example.com", "/x", cookie)
	if err := json.Unmarshal([]byte(res.body), &problem); err != nil || problem.Status != 403 ||
		problem.Code != "denied" || res.Header.Get("Content-Type") != "application/problem+json" ||
		problem.RequestID != res.Header.Get("X-Request-Id") {
		t.Errorf("API response = %s with headers %v (decode error %v), want a 403 \"denied\" problem document with the request ID",
			res.body, res.Header, err)
	}

	records := mesh.awaitRecords("decision", 2)
	if records[0].Decision != "deny" || records[0].Reason != "default deny; billing#0 would allow it in group okta/finance" ||
		records[0].Actor.Subject != "okta/00u1" || records[0].RequestID != id {
		t.Errorf("decision record = %+v, want a default deny for okta/00u1 that names the missing group and has the request ID",
			records[0])
	}
	if mesh.awaitRecords("outcome", 2)[0].Status != http.StatusForbidden {
		t.Errorf("outcome record = %+v, want status 403", mesh.awaitRecords("outcome", 2)[0])
	}
	if strings.Contains(res.body, "default deny") {
		t.Error("the response contains the policy's reason, want it only in the audit record")
	}
}

// The audit record of a denial describes the user, even one with many groups, and names the route's policy
// that came closest to allowing the request. The error page reveals none of this.
func TestDenialRecordNamesNearestPolicyAndMissingCondition(t *testing.T) {
	t.Parallel()
	groups := make([]string, 0, 45)
	for i := range 45 {
		groups = append(groups, fmt.Sprintf("okta/g%02d", i))
	}

	mesh := newTestMesh(t, options{routes: routesYAML + `---
kind: Route
name: vault
hosts: [vault.example.com]
upstreams: [{url: http://APP}]
identity_providers: [okta]
allow:
- {groups: [okta/owners], paths: [/keys/]}
- {groups: [` + strings.Join(groups[:40], ", ") + `], mfa: 15m}
`})

	cookie, _ := mesh.signInAs(groups...)
	r := mesh.request(http.MethodGet, "vault.example.com", "/keys/a", cookie)
	r.Header.Set("Accept", browser)
	res := mesh.do(r)
	if res.StatusCode != http.StatusForbidden || strings.Contains(res.body, "15m") ||
		strings.Contains(res.body, "vault#") {
		t.Errorf("response = %d %s, want 403 without any details of the policy", res.StatusCode, res.body)
	}

	got := mesh.awaitRecords("decision", 1)[0]
	if got.Reason != "default deny; vault#1 would allow it with a second factor in the last 15m0s" ||
		got.Detail["nearest_policy"] != "vault#1" || got.Detail["missing"] != "with a second factor in the last 15m0s" {
		t.Errorf("decision reason = %q with details %v, want vault#1 as the nearest policy, missing only recent MFA",
			got.Reason, got.Detail)
	}
	if who := got.Actor; len(who.Groups) != 33 || who.Groups[31] != "okta/g31" || who.Groups[32] != "…+13" ||
		who.SignedInAt.IsZero() || who.CheckedAt.IsZero() {
		t.Errorf("actor in the denial record = %+v, want 32 groups plus \"…+13\", and the sign-in and check times", who)
	}

	if res := mesh.get("billing.example.com", "/", mesh.ana()); res.StatusCode != http.StatusOK {
		t.Errorf("response for an allowed user = %d %s, want 200", res.StatusCode, res.body)
	}
	if who := mesh.awaitRecords("decision", 2)[1].Actor; who.Groups != nil || !who.SignedInAt.IsZero() {
		t.Errorf("actor in the allow record = %+v, want no groups or sign-in time, to keep the record small", who)
	}
}

// Scripts that keep sending requests without a session are only counted. An error page that a person sees
// gets its own audit record.
func TestExpiredSessionPageIsAuditedWithReason(t *testing.T) {
	t.Parallel()
	mesh := newTestMesh(t, options{})
	expired, _ := mesh.renewable(3*time.Hour, nil)

	for _, accept := range []string{"application/json", browser} {
		r := mesh.request(http.MethodPost, "billing.example.com", "/form", expired[0])
		r.Header.Set("Accept", accept)
		if res := mesh.do(r); res.StatusCode != http.StatusUnauthorized {
			t.Fatalf("response with an expired session = %d %s, want 401", res.StatusCode, res.body)
		}
	}

	mesh.refused.mu.Lock()
	defer mesh.refused.mu.Unlock()
	if got := mesh.refused.records; len(got) != 1 || got[0].Status != http.StatusUnauthorized ||
		!strings.Contains(got[0].Reason, "session has expired") || got[0].Route != "billing" {
		t.Errorf("refusal records = %+v, want one 401 for billing that says the session has expired", got)
	}
}

func TestPublicRouteAllowsAnonymousAndIdentifiesOnlyValidSessions(t *testing.T) {
	t.Parallel()
	mesh := newTestMesh(t, options{routes: strings.ReplaceAll(routesYAML, "hosts: [open.example.com]",
		"hosts: [open.example.com]\nidentity_providers: [okta]")})
	saw := mesh.get("open.example.com", "/", nil).echo(t)
	if saw.Headers.Get("X-Iapmesh-Jwt-Assertion") != "" {
		t.Error("the application got an assertion for an anonymous request, want none")
	}

	cookie, sid := mesh.signInAs("okta/staff")
	if saw = mesh.get("open.example.com", "/", cookie).echo(t); saw.Headers.Get("X-Iapmesh-Jwt-Assertion") == "" {
		t.Error("the application got no assertion for a signed-in user on a public route, want one")
	}

	mesh.revoke(sid)
	if saw = mesh.get("open.example.com", "/", cookie).echo(t); saw.Headers.Get("X-Iapmesh-Jwt-Assertion") != "" ||
		saw.Headers.Get("Cookie") != "" {
		t.Error("the application got an assertion or a cookie for a revoked session, want neither")
	}

	if r := mesh.awaitRecords("decision", 3); r[0].Actor.Subject != "" || r[1].Actor.Subject != "okta/00u1" ||
		r[2].Actor.Subject != "" {
		t.Errorf("decision records = %+v, want a subject only in the second (okta/00u1)", r)
	}
}

func TestRevokedOrInvalidSessionRequiresNewSignIn(t *testing.T) {
	t.Parallel()
	mesh := newTestMesh(t, options{})
	cookie, sid := mesh.signInAs("okta/finance")
	mesh.get("billing.example.com", "/", cookie).echo(t)

	mesh.revoke(sid)
	r := mesh.request(http.MethodGet, "billing.example.com", "/", cookie)
	r.Header.Set("Accept", browser)
	res := mesh.do(r)
	// The cookie is not deleted, because nodes with a different view may still accept the session.
	if res.StatusCode != http.StatusFound || res.Header.Get("Set-Cookie") != "" {
		t.Errorf("navigation with a revoked session = %d %v, want 302 without Set-Cookie", res.StatusCode, res.Header)
	}
	if res = mesh.get("billing.example.com", "/", cookie); res.StatusCode != http.StatusUnauthorized {
		t.Errorf("API request with a revoked session: status = %d, want 401", res.StatusCode)
	}

	for _, token := range []string{"garbage", strings.Repeat("x", 3000),
		cookie.Value[:len(cookie.Value)-4] + "AAAA"} {
		if res = mesh.get("billing.example.com", "/",
			&http.Cookie{Name: session.CookieName, Value: token}); res.StatusCode != http.StatusUnauthorized {
			t.Errorf("request with the invalid token %.20s…: status = %d, want 401", token, res.StatusCode)
		}
	}
}

// A node whose view does not yet contain a token's signing key waits for the key. It never redirects the
// user to sign in.
func TestProxyWaitsForSigningKeyNewerThanItsView(t *testing.T) {
	t.Parallel()
	mesh := newTestMesh(t, options{})
	cookie := mesh.ana()
	newest := mesh.views.Load()
	older := *newest

	var kid string
	for id, k := range newest.Keyring.SigningKeys {
		if k.Kind != keyring.SigningAssertion {
			kid = id
		}
	}

	before := keyring.Contents{Nodes: mesh.records.Nodes,
		SigningKeys: map[string]*keyring.SigningKey{"a1": mesh.records.SigningKeys["a1"]}}
	older.Revision.Index = newest.Keyring.SigningKeys[kid].Revision.Index - 1
	older.Keyring = keyring.NewSnapshot(older.Revision, before)

	mesh.views.set(&older)
	r := mesh.request(http.MethodGet, "billing.example.com", "/", cookie)
	r.Header.Set("Accept", browser)
	if res := mesh.do(r); res.StatusCode != http.StatusServiceUnavailable || res.code() != "unknown_key" ||
		res.Header.Get("Retry-After") == "" {
		t.Errorf("response when the key never arrives = %d %v, want 503 \"unknown_key\" with Retry-After",
			res.StatusCode, res.Header)
	}

	mesh.views.setOnceAwaited(newest)
	if res := mesh.do(mesh.request(http.MethodGet, "billing.example.com",
		"/", cookie)); res.StatusCode != http.StatusOK {
		t.Errorf("response when the key arrives = %d %s, want 200", res.StatusCode, res.body)
	}
	if mesh.views.Load() != newest {
		t.Error("the proxy responded without waiting for the newer view")
	}
}

func TestOnStaleSettingDecidesRequestsWhenViewExceedsMaxStaleness(t *testing.T) {
	t.Parallel()
	for name, tc := range map[string]struct {
		onStale string
		age     time.Duration
		known   bool
		want    int
		reason  string
	}{
		"fresh":        {"deny", time.Second, true, 200, "allowed by"},
		"at the limit": {"deny", 5 * time.Second, true, 200, "allowed by"},
		"old":          {"deny", 6 * time.Second, true, 503, "stale: the view is 6s old"},
		"unknown":      {"deny", 0, false, 503, "stale: the view's age is not known"},
		"old, and allowed": {"allow", 6 * time.Second, true,
			200, "stale, which the route allows: the view is 6s old"},
		"unknown and allowed": {"allow", 0, false, 200,
			"stale, which the route allows: the view's age is not known"},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			mesh := newTestMesh(t, options{
				routes: strings.Replace(routesYAML, "hosts: [billing",
					"max_staleness: 5s\non_stale: "+tc.onStale+"\nhosts: [billing", 1),
				age: func() (time.Duration, bool) { return tc.age, tc.known },
			})

			res := mesh.get("billing.example.com", "/", mesh.ana())
			if res.StatusCode != tc.want || tc.want == 503 && res.code() != "stale" {
				t.Errorf("response = %d %v, want status %v, with the code \"stale\" if 503", res.StatusCode, res.Header, tc.want)
			}

			r := mesh.awaitRecords("decision", 1)[0]
			if !strings.Contains(r.Reason, tc.reason) || (r.Decision == "allow") != (tc.want == 200) ||
				(r.ViewAgeMS == -1) != !tc.known {
				t.Errorf("decision record = %+v, want a reason with %q, a decision that matches the status, and a view age of -1 only if unknown",
					r, tc.reason)
			}

			if res := mesh.get("open.example.com", "/", nil); (res.StatusCode == 200) != tc.known {
				t.Errorf("status of a route without max_staleness = %d, want 200 if the age is known",
					res.StatusCode)
			}
		})
	}
}

func TestBuiltInEndpointsAreServedOnEveryHost(t *testing.T) {
	t.Parallel()
	mesh := newTestMesh(t, options{})
	cookie, sid := mesh.signInAs("okta/finance")

	for _, host := range []string{"billing.example.com", "x.apps.example.com", "auth.example.com"} {
		if res := mesh.get(host, "/.well-known/iapmesh", nil); res.StatusCode != 200 ||
			!strings.Contains(res.body, `"jwks_uri":"https://`+host) {
			t.Errorf("discovery document at %s = %d %s, want 200 with a jwks_uri on that host", host, res.StatusCode, res.body)
		}
		if res := mesh.get(host, "/.well-known/iapmesh/jwks.json", nil); res.StatusCode != 200 ||
			!strings.Contains(res.body, `"kid":"a1"`) {
			t.Errorf("JWKS at %s = %d %s, want 200 with the key a1", host, res.StatusCode, res.body)
		}
		if res := mesh.get(host, "/.well-known/iapmesh/other", nil); res.StatusCode != 404 ||
			host != "auth.example.com" && res.code() != "not_found" {
			t.Errorf("unknown well-known path at %s: status = %d, want 404", host, res.StatusCode)
		}
		if res := mesh.get(host, "/.iapmesh/callback?x=1", nil); res.body != "sign-in: /.iapmesh/callback" {
			t.Errorf("callback at %s: body = %s, want the sign-in handler's response", host, res.body)
		}
		if res := mesh.get(host, "/.iapmesh/user", nil); res.StatusCode != 401 {
			t.Errorf("/.iapmesh/user at %s without a session: status = %d, want 401", host, res.StatusCode)
		}

		var user struct {
			Subject, Email, SID, KID, Region string
			Groups                           []string
			Expires                          time.Time
		}
		res := mesh.get(host, "/.iapmesh/user", cookie)
		if err := json.Unmarshal([]byte(res.body), &user); err != nil || user.Subject != "okta/00u1" ||
			user.Email != "ana@example.com" || user.SID != sid ||
			user.Region != "eu-west" || user.KID == "" || user.Expires.IsZero() ||
			!slices.Equal(user.Groups, []string{"okta/finance"}) {
			t.Errorf("/.iapmesh/user at %s = %d %s (decode error %v), want ana's identity and session",
				host, res.StatusCode, res.body, err)
		}
	}

	program := func(second *http.Cookie) response {
		r := mesh.request(http.MethodGet, "billing.example.com", "/.iapmesh/user", second)
		r.Header.Set("Authorization", "Bearer "+cookie.Value)
		return mesh.do(r)
	}
	if res := program(nil); res.StatusCode != 200 || !strings.Contains(res.body, sid) {
		t.Errorf("/.iapmesh/user with a bearer token = %d %s, want 200 with the session ID", res.StatusCode, res.body)
	}
	if res := program(cookie); res.StatusCode != 400 {
		t.Errorf("/.iapmesh/user with both a token and a cookie: status = %d, want 400", res.StatusCode)
	}

	mesh.revoke(sid)
	if res := mesh.get("billing.example.com", "/.iapmesh/user", cookie); res.StatusCode != 401 {
		t.Errorf("/.iapmesh/user with a revoked cookie: status = %d, want 401", res.StatusCode)
	}
	if res := program(nil); res.StatusCode != 401 || res.code() != "invalid_token" {
		t.Errorf("/.iapmesh/user with a revoked token = %d %s, want 401 \"invalid_token\"", res.StatusCode, res.body)
	}
}

func TestNodeRefusesRoutesOutsideSelectorAndAllRoutesIfQuarantined(t *testing.T) {
	t.Parallel()
	mesh := newTestMesh(t, options{})
	edit := func(f func(*keyring.Node)) {
		mesh.commit(func(c *keyring.Contents) {
			n := *c.Nodes["eu"]
			f(&n)
			c.Nodes["eu"] = &n
		})
	}

	edit(func(n *keyring.Node) { n.RouteSelector = "billing" })
	if res := mesh.get("open.example.com", "/", nil); res.StatusCode != http.StatusMisdirectedRequest {
		t.Errorf("status of a route outside the node's selector = %d, want 421", res.StatusCode)
	}
	if res := mesh.get("billing.example.com", "/", nil); res.StatusCode != http.StatusUnauthorized {
		t.Errorf("status of the selected route without a session = %d, want 401", res.StatusCode)
	}

	edit(func(n *keyring.Node) { n.RouteSelector, n.State = "", keyring.NodeQuarantined })
	if res := mesh.get("open.example.com", "/", nil); res.StatusCode != http.StatusMisdirectedRequest {
		t.Errorf("status at a quarantined node = %d, want 421", res.StatusCode)
	}
}

func TestNearestUpstreamIsPreferred(t *testing.T) {
	t.Parallel()
	// This upstream is healthy, so only the order of preference keeps requests away from it.
	farther := httptest.NewServer(http.HandlerFunc(func(_ http.ResponseWriter, r *http.Request) {
		t.Errorf("the request for %s reached the farther upstream, want the nearer one", r.URL.Path)
	}))
	t.Cleanup(farther.Close)

	mesh := newFarMesh(t, options{routes: strings.ReplaceAll(`---
kind: Route
name: near
hosts: [near.example.com]
upstreams: [{url: "FARTHER", region: us-east}, {url: "http://APP", region: eu-west}, {url: "FARTHER"}]
allow: [{anyone: true}]
---
kind: Route
name: anywhere
hosts: [anywhere.example.com]
upstreams: [{url: "FARTHER", region: us-east}, {url: "http://APP"}]
allow: [{anyone: true}]
---
kind: Route
name: far
hosts: [far.example.com]
upstreams: [{url: "http://APP", region: us-east}]
allow: [{anyone: true}]
---
kind: Route
name: local
hosts: [local.example.com]
upstreams: [{url: "http://app.localhost:PORT"}]
allow: [{anyone: true}]
`, "FARTHER", farther.URL)}, "us")

	for _, host := range []string{"near.example.com", "anywhere.example.com", "far.example.com",
		"local.example.com"} {
		for range 20 { // enough requests that load balancing across equally preferred upstreams would show
			mesh.get(host, "/"+host, nil).echo(t)
		}
	}
}

func TestChangedRouteHostTakesEffectImmediately(t *testing.T) {
	t.Parallel()
	mesh := newTestMesh(t, options{})
	mesh.get("open.example.com", "/", nil).echo(t)

	mesh.apply(settingsYAML + strings.ReplaceAll(routesYAML, "open.example.com", "other.example.com"))
	if res := mesh.get("open.example.com", "/", nil); res.StatusCode != http.StatusNotFound {
		t.Errorf("status of the route's former host = %d, want 404", res.StatusCode)
	}
	mesh.get("other.example.com", "/", nil).echo(t)
	if mesh.views.Load().Config.Route("open") == (*resource.Route)(nil) {
		t.Error("the route \"open\" is missing from the configuration after its host changed")
	}
}

func TestDenialRecordListsDelimitedGroupNameThatMatchedDenyRule(t *testing.T) {
	t.Parallel()
	mesh := newTestMesh(t, options{routes: routesYAML + `---
kind: Route
name: vault
hosts: [vault.example.com]
upstreams: [{url: http://APP}]
identity_providers: [okta]
allow: [{authenticated: true}]
deny: [{groups: [okta/temps]}]
`})

	cookie, _ := mesh.signInAs("okta/other", "okta/sales,temps")
	if res := mesh.get("vault.example.com", "/", cookie); res.StatusCode != http.StatusForbidden {
		t.Errorf("response = %d %s, want 403", res.StatusCode, res.body)
	}
	if got := mesh.awaitRecords("decision", 1)[0]; strings.Join(got.Actor.Groups, " ") != "okta/sales,temps …+1" ||
		!strings.HasPrefix(got.Reason, "forbidden by vault!0; a group of this user may be a list with okta/temps") {
		t.Errorf("denial record has groups %q and reason %q, want \"okta/sales,temps\" listed, and named as a possible list with okta/temps",
			got.Actor.Groups, got.Reason)
	}
}
