package console_test

import (
	"net/http"
	"testing"

	"github.com/iapmesh/iapmesh/testkit/nodetest"
	"github.com/iapmesh/iapmesh/testkit/tier"
)

func TestConsoleShowsAndValidatesUsernameHeaders(t *testing.T) {
	t.Parallel()
	tier.Long(t)

	mesh := nodetest.StartWithConsole(t, "eu-west")
	mesh.Apply(`{kind: IdentityProvider, name: staff, username: {domain: example.com},
  oidc: {issuer: "https://127.0.0.1:9", client_id: a}}
--- {kind: Route, name: git, hosts: [git.example.com], answer: {status: 200}, identity_providers: [staff],
  assertion: {claim_headers: {Remote-User: username}, bare_groups: true}}`)
	a := signIn(t, mesh, mesh.In("eu-west"), ana)

	a.sees("/access/route/git", "Remote-User: username", "Sent without the provider")
	a.sees("/access/providers", "usernames from addresses at example.com")

	add := func(provider string) consolePage {
		return a.posts("/access/new?type=web", "name", "wiki", "host", "wiki.example.com", "upstream", "10.0.0.5:80",
			"provider", provider, "group", "everyone", "username_header", "X-WEBAUTH-USER")
	}
	add("staff").formSays(t, http.StatusOK, "X-WEBAUTH-USER: username")
	add("dev").formSays(t, http.StatusBadRequest, "users of dev have no username")
}
