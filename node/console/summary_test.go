package console_test

import (
	"net/http"
	"net/url"
	"strings"
	"testing"

	"github.com/iapmesh/iapmesh/testkit/nodetest"
	"github.com/iapmesh/iapmesh/testkit/tier"
)

func TestApplicationPageStartsWithSummary(t *testing.T) {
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

func TestUserPageHasBlockButton(t *testing.T) {
	t.Parallel()
	tier.Long(t)

	mesh := startPeopleMesh(t)
	west := mesh.In("eu-west")
	user, path := west.SignIn(bob), "/access/user?q="+bob
	owner := signIn(t, mesh, west, ana)
	button := `<a class="button quiet stop" href="/sessions/block?user=` + url.QueryEscape(bob) + `">Block user…`

	page := owner.sees(path, bob+" can access")
	if !strings.Contains(page.html, "<h1>"+bob+"</h1>") || !strings.Contains(page.html, button) {
		t.Errorf("the user page, as an owner, lacks the plain heading or the \"Block user\" button: %s", page.text)
	}
	if page := signIn(t, mesh, west, bob).sees(path, bob+" can access"); strings.Contains(page.html, button) {
		t.Error("a viewer is offered the \"Block user\" button, want it hidden")
	}

	owner.changes("/sessions/block?user="+bob, "do", user.Subject)
	if page := owner.sees(path, bob+" blocked"); strings.Contains(page.html, button) {
		t.Error("the page of a blocked user still has the \"Block user\" button, want it hidden")
	}
}

func TestBlockedUserPageHasUnblockButton(t *testing.T) {
	t.Parallel()
	tier.Long(t)

	mesh := startPeopleMesh(t)
	west := mesh.In("eu-west")
	user, path := west.SignIn(mallory), "/access/user?q="+mallory
	owner, viewer := signIn(t, mesh, west, ana), signIn(t, mesh, west, bob)
	confirm := "/sessions/unblock?user=" + url.QueryEscape(user.Subject)

	owner.sees(confirm, mallory+" is not blocked")
	owner.changes("/sessions/block?user="+mallory, "do", user.Subject, "reason", "left")
	if page := owner.sees(path, "Unblock user…"); !strings.Contains(page.html, `href="`+confirm+`"`) {
		t.Errorf("the \"Unblock user\" button does not link to %s: %s", confirm, page.html)
	}

	for _, path := range []string{path, confirm} {
		page := viewer.sees(path, "Only operators can unblock users")
		if strings.Contains(page.text, "Unblock user…") || strings.Contains(page.html, `name="do"`) {
			t.Errorf("%s shows an unblock button to a viewer, want none", path)
		}
	}

	page := owner.sees(confirm, "Unblock "+mallory+"?", "Reason: “left”", "before the block stay ended")
	if !strings.Contains(page.html, `action="/sessions"`) || strings.Contains(page.html, `name="reason"`) {
		t.Fatalf("the unblock form should post to /sessions and not ask for a reason, which is not recorded: %s", page.html)
	}
	form := []string{"do", page.field(t, "do"), "value", page.field(t, "value")}
	if page := viewer.posts("/sessions", form...); page.StatusCode != http.StatusForbidden {
		t.Errorf("unblock as a viewer: status = %s, want 403: %s", page.Status, page.text)
	}

	owner.changes("/sessions", form...)
	owner.sees(path, "Block user…")
	owner.sees("/audit?answer=admin", "Unblocked "+mallory)
}

func TestNodeListMarksTheLeader(t *testing.T) {
	t.Parallel()
	tier.Long(t)

	mesh := nodetest.StartWithConsole(t, "eu-west")
	signIn(t, mesh, mesh.In("eu-west"), ana).sees("/nodes", "eu-west-1 leader in sync eu-west control proxy",
		"bootstrap just now")
}
