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

func TestAPageSaysWhatTheOwnerWroteToThoseWhoAreSignedIn(t *testing.T) {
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
				t.Errorf("%s: %s, want %s with %q:\n%s", name, res.code(), test.code, text, res.body)
			}
		}
		if _, main, _ := strings.Cut(res.body, "<main"); strings.Contains(main, test.hidden) {
			t.Errorf("%s: the page says %q", name, test.hidden)
		}
	}
}
