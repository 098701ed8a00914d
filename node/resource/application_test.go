package resource_test

import (
	"fmt"
	"strings"
	"testing"

	"github.com/iapmesh/iapmesh/node/resource"
	"github.com/iapmesh/iapmesh/testkit/must"
)

func TestRoutesOfOneApplicationShareItsAssertionHeaders(t *testing.T) {
	t.Parallel()
	const routes = 200
	var yaml strings.Builder
	yaml.WriteString(`{kind: Settings, name: mesh, issuer: "https://a.example.com", sign_in_host: a.example.com}` + "\n")
	yaml.WriteString(`--- {kind: IdentityProvider, name: okta, oidc: {issuer: "https://okta.example.com", client_id: c}}` + "\n")
	for i := range routes {
		fmt.Fprintf(&yaml, "--- {kind: Route, name: app%d, hosts: [app%[1]d.example.com], identity_providers: [okta], "+
			"upstreams: [{url: 'http://app'}], assertion: {headers: [X-Assert-%[1]d]}}\n", i)
	}
	config := must.Get(resource.Compile(must.Get(resource.Parse("mesh.yaml", []byte(yaml.String()))), nil))

	asserted := resource.AssertionHeaders(config)
	first, last := config.Route("app0"), config.Route("app199")
	if names := asserted[first].Without(nil); len(names) != routes || asserted[first].ListedBy("x-assert-199") != last {
		t.Fatalf("app0 has %d assertion headers, want %d, one from each route", len(names), routes)
	}

	asserted[first][0]["x-shared"] = first
	if asserted[last].ListedBy("x-shared") == nil {
		t.Error("each route has its own copy of the headers, so memory grows with the square of the routes")
	}
}
