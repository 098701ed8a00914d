package proxy_test

import (
	"net/http"
	"testing"

	"github.com/iapmesh/iapmesh/internal/identity"
	"github.com/iapmesh/iapmesh/node/signin/session"
	"github.com/iapmesh/iapmesh/testkit/must"
)

func TestUserHeaderNamesProviderIfRouteHasSeveral(t *testing.T) {
	t.Parallel()
	const rest = "upstreams: [{url: 'http://APP'}], allow: [{authenticated: true}], " +
		"assertion: {claim_headers: {X-Forwarded-User: user}}}\n"
	mesh := newTestMesh(t, options{routes: "---\n" +
		"{kind: IdentityProvider, name: corp, oidc: {issuer: 'https://corp.example.com', client_id: a}}\n---\n" +
		"{kind: Route, name: one, hosts: [one.example.com], identity_providers: [corp], " + rest + "---\n" +
		"{kind: Route, name: two, hosts: [two.example.com], identity_providers: [corp, okta], " + rest})

	for _, tc := range []struct{ host, subject, email, want string }{
		{"one.example.com", "corp/42", "", "42"},
		{"two.example.com", "corp/42", "", "corp/42"},
		{"two.example.com", "okta/42", "", "okta/42"},
		{"two.example.com", "okta/42", "ana@example.com", "ana@example.com"},
	} {
		token, _, err := session.NewMinter(mesh.keys, nil).Mint(mesh.views.Load(),
			session.Grant{Identity: identity.Identity{Subject: tc.subject, Email: tc.email}})
		must.Do(t, err)

		echo := mesh.get(tc.host, "/", &http.Cookie{Name: session.CookieName, Value: token}).echo(t)
		if got := http.Header(echo.Headers).Get("X-Forwarded-User"); got != tc.want {
			t.Errorf("case %+v: user header = %q", tc, got)
		}
	}
}
