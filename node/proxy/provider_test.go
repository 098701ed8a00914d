package proxy_test

import (
	"net/http"
	"strings"
	"testing"
)

const twoProviders = `---
kind: IdentityProvider
name: partner
oidc: {issuer: https://partner.example.com, client_id: iapmesh}
---
kind: Route
name: partners
hosts: [billing.example.com]
path: /partners
upstreams: [{url: http://APP}]
identity_providers: [partner]
allow: [{authenticated: true}]
---
kind: Route
name: half-open
hosts: [billing.example.com]
path: /about
upstreams: [{url: http://APP}]
identity_providers: [partner]
allow: [{anyone: true}]
`

// A user who is signed in with a provider that the route does not accept gets a page with a sign-in link.
// An automatic redirect could loop.
func TestSessionFromUnacceptedProviderIsDenied(t *testing.T) {
	t.Parallel()
	mesh := newTestMesh(t, options{routes: routesYAML + twoProviders})
	r := mesh.request(http.MethodGet, "billing.example.com", "/partners/list?of=all", mesh.ana())
	r.Header.Set("Accept", "text/html")

	res := mesh.do(r)
	if res.StatusCode != http.StatusForbidden || res.code() != "other_provider" ||
		!strings.Contains(res.body, `href="/.iapmesh/sign_in?rd=%2Fpartners%2Flist%3Fof%3Dall"`) {
		t.Errorf("response = %d %s %s, want a 403 \"other_provider\" page with a sign-in link",
			res.StatusCode, res.code(), res.body)
	}
	if len(res.Cookies()) != 0 {
		t.Errorf("the response sets the cookies %v, want the session left alone because other routes accept it",
			res.Cookies())
	}

	if d := mesh.awaitRecords("decision", 1)[0]; d.Decision != "deny" || d.Route != "partners" ||
		d.Actor.Subject != "okta/00u1" || !strings.Contains(d.Reason, "okta") {
		t.Errorf("decision record = %+v, want a deny on the route partners for okta/00u1 that names the provider", d)
	}

	if res := mesh.get("billing.example.com", "/partners", mesh.ana()); res.StatusCode != http.StatusForbidden ||
		res.Header.Get("Content-Type") != "application/problem+json" {
		t.Errorf("response to an API client = %d %s, want a 403 problem document", res.StatusCode, res.body)
	}
	if res := mesh.get("billing.example.com", "/", mesh.ana()); res.StatusCode != http.StatusOK {
		t.Errorf("status at a route that accepts the provider = %d, want 200", res.StatusCode)
	}
}

// On a public route, a user from a provider that the route does not accept is admitted anonymously, and the
// application does not learn their identity.
func TestSessionFromUnacceptedProviderIsAnonymousOnPublicRoute(t *testing.T) {
	t.Parallel()
	mesh := newTestMesh(t, options{routes: routesYAML + twoProviders})
	for host, path := range map[string]string{"billing.example.com": "/about", "open.example.com": "/"} {
		saw := mesh.get(host, path, mesh.ana()).echo(t)
		if got := saw.Headers.Get("X-Iapmesh-Jwt-Assertion"); got != "" {
			t.Errorf("%s%s: the application received an assertion, want none", host, path)
		}
	}

	for _, d := range mesh.awaitRecords("decision", 2) {
		if d.Decision != "allow" || d.Actor.Subject != "" {
			t.Errorf("decision record = %+v, want an allow without a subject", d)
		}
	}
}
