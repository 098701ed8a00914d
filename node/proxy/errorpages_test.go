package proxy_test

import (
	"net/http"
	"strings"
	"testing"
	"time"
)

const wordsYAML = routesYAML + `---
kind: IdentityProvider
name: partner
oidc: {issuer: https://partner.example.com, client_id: iapmesh}
---
kind: Route
name: falcon
title: Falcon
for: people in Sales
contact: Sales Systems
hosts: [falcon.example.com]
upstreams: [{url: "http://127.0.0.1:9"}]
identity_providers: [okta]
allow: [{groups: [okta/finance]}]
---
kind: Route
name: late
title: Falcon
hosts: [late.example.com]
upstreams: [{url: "http://127.0.0.1:9"}]
identity_providers: [okta]
allow: [{anyone: true}]
max_staleness: 2s
---
kind: Route
name: partners
title: Falcon
hosts: [partners.example.com]
upstreams: [{url: "http://127.0.0.1:9"}]
identity_providers: [partner]
allow: [{authenticated: true}]
`

func TestErrorPagesShowRouteDetailsOnlyToSignedInUsers(t *testing.T) {
	t.Parallel()
	mesh := newTestMesh(t, options{routes: wordsYAML, age: func() (time.Duration, bool) { return time.Minute, true }})
	finance, _ := mesh.signInAs("okta/finance")
	sales, _ := mesh.signInAs("okta/<sales>")

	for name, test := range map[string]struct {
		host, code string
		cookie     *http.Cookie
		texts      []string
		hidden     string
	}{
		"denied": {"falcon.example.com", "denied", sales, []string{"You do not have access to Falcon",
			"You are signed in as ana@example.com. Falcon is for people in Sales.", "To get access, ask Sales Systems."}, "finance"},
		"the application is down": {"falcon.example.com", "upstream_unreachable", finance, []string{"Falcon is not responding",
			"If the problem persists, contact Sales Systems.", `<a class="button" href="">Try again</a>`}, "127.0.0.1"},
		"old view":         {"late.example.com", "stale", finance, []string{"Falcon is temporarily unavailable from this region"}, "2s"},
		"old view, nobody": {"late.example.com", "stale", nil, []string{"This application is temporarily unavailable"}, "Falcon"},
		"another provider": {"partners.example.com", "other_provider", finance, []string{"Falcon requires a different sign-in",
			"You are signed in with okta. Falcon accepts only partner.", "Sign in with partner"}, "127.0.0.1"},
		"unknown": {"unknown.example.com", "unknown_host", nil, []string{"There is no application at this address",
			`href="https://auth.example.com/.iapmesh/routes">Show your applications`}, "Falcon"},
	} {
		res := mesh.asBrowser(http.MethodGet, test.host, "Accept: text/html", test.cookie)
		for _, text := range test.texts {
			if res.code() != test.code || !strings.Contains(res.body, text) {
				t.Errorf("%s: response code = %s, want %s with %q; page:\n%s", name, res.code(), test.code, text, res.body)
			}
		}
		if _, main, found := strings.Cut(res.body, "<main"); !found || strings.Contains(main, test.hidden) {
			t.Errorf("%s: want a main element without %q; page:\n%s", name, test.hidden, res.body)
		}
	}
}

func TestErrorPageOnConsoleHostLinksToConsoleURL(t *testing.T) {
	t.Parallel()
	for port, want := range map[string]string{
		"":             "https://console.example.com:8443/",
		", port: 9443": "https://console.example.com:9443/",
	} {
		mesh := newTestMesh(t, options{})
		console := "console: {hosts: [console.example.com], owners: [okta/admins]" + port + "}\nsign_in_host"
		mesh.apply(strings.Replace(settingsYAML, "sign_in_host", console, 1) + wordsYAML)

		page := mesh.asBrowser(http.MethodGet, "console.example.com", "Accept: text/html", nil)
		if page.code() != "unknown_host" || !strings.Contains(page.body, `href="`+want+`">Open the console`) {
			t.Errorf("the page does not link to %s: %s\n%s", want, page.code(), page.body)
		}
		if res := mesh.asBrowser(http.MethodGet, "console.example.com", "Accept: */*", nil); !strings.Contains(res.body, want) {
			t.Errorf("the problem document lacks %s: %s", want, res.body)
		}
		if res := mesh.asBrowser(http.MethodGet, "other.example.com", "Accept: text/html", nil); strings.Contains(res.body, "console.example.com") {
			t.Errorf("another host's page reveals the console:\n%s", res.body)
		}
	}
}
