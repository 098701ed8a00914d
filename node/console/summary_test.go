package console_test

import (
	"strings"
	"testing"

	"github.com/iapmesh/iapmesh/internal/testkit/tier"
	"github.com/iapmesh/iapmesh/node/nodetest"
)

func TestApplicationPageStartsWithASummary(t *testing.T) {
	t.Parallel()
	tier.Long(t)

	mesh := nodetest.StartWithConsole(t, "eu-west")
	mesh.Apply(`{kind: Route, name: cache, title: Shop cache, hosts: [cache.localhost], health: passive,
 upstreams: [{url: "tcp://127.0.0.1:1"}], identity_providers: [dev], allow: [{authenticated: true}]}`)
	a := signIn(t, mesh, mesh.In("eu-west"), ana)

	top, _, _ := strings.Cut(a.sees("/access/route/cache", "Policies").text, "Policies")
	for _, want := range []string{"Shop cache (cache)", "Type TCP Health", "Upstreams tcp://127.0.0.1:1",
		"How to connect iapmesh login", "iapmesh connect cache.localhost:1 --listen 127.0.0.1:10001"} {
		if !strings.Contains(top, want) {
			t.Errorf("the top of the page lacks %q: %s", want, top)
		}
	}
	a.sees("/access/route/billing", "Type Web", "How to connect https://billing.localhost")
}

func TestUserPagesShowAdministrativeRoles(t *testing.T) {
	t.Parallel()
	tier.Long(t)

	mesh := startPeopleMesh(t)
	mesh.Apply(`{kind: Zone, name: shop, editors: {groups: [dev/finance], hosts: ["*.shop.localhost"]}}`)
	user := mesh.In("eu-west").SignIn(bob)
	a := signIn(t, mesh, mesh.In("eu-west"), ana)

	a.sees("/access/user?q="+ana, "Administrative role: Owner")
	a.sees("/access/user?q="+bob, "Administrative role: Viewer, editor of zone shop")

	a.changes("/sessions/block?user="+bob, "do", user.Subject)
	a.sees("/users", "Owner", "editor of zone shop (suspended while blocked)")
}

func TestNodeListMarksTheLeader(t *testing.T) {
	t.Parallel()
	tier.Long(t)

	mesh := nodetest.StartWithConsole(t, "eu-west")
	signIn(t, mesh, mesh.In("eu-west"), ana).sees("/nodes", "(leader)")
}
