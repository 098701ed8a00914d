package console_test

import (
	"net/http"
	"testing"

	"github.com/iapmesh/iapmesh/testkit/nodetest"
	"github.com/iapmesh/iapmesh/testkit/tier"
)

func TestPreviewRefusesProviderOpenToAnyAccount(t *testing.T) {
	t.Parallel()
	tier.Long(t)

	mesh := nodetest.StartWithConsole(t, "eu-west")
	a := signIn(t, mesh, mesh.In("eu-west"), ana)

	const file = `{kind: IdentityProvider, name: tenant, preset: auth0, oidc: {issuer: "https://127.0.0.1:9/", client_id: a}}
---
{kind: Route, name: forum, hosts: [forum.example.com], identity_providers: [tenant], answer: {status: 200},
  allow: [{authenticated: true}]}`
	a.posts("/access/change", "file", file).formSays(t, http.StatusBadRequest, "any account of the identity provider tenant")
}
