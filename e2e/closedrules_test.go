package e2e_test

import (
	"fmt"
	"net/http"
	"path/filepath"
	"strings"
	"testing"

	"github.com/iapmesh/iapmesh/dev"
	"github.com/iapmesh/iapmesh/e2e/internal/harness"
	"github.com/iapmesh/iapmesh/testkit/must"
)

// unsafeRules has an editor's public route in a private zone, and a condition without effect. Its arguments are
// the zone's host, the application's URL, more fields of the first route, and the host of the second route.
const unsafeRules = `kind: Zone
name: shop
editors: {groups: [], hosts: [%[1]s], upstreams: [{region: eu, to: [127.0.0.0/8]}]}
---
{kind: Route, name: shop.web, zone: shop, hosts: [%[1]s], upstreams: [{url: '%[2]s', region: eu}],
  allow: [{anyone: true}], %[3]s}
---
{kind: Route, name: pay, hosts: [%[4]s], path: /pay, identity_providers: [dev], upstreams: [{url: '%[2]s'}],
  allow: [{groups: [dev/staff]}, {groups: [dev/staff], paths: [/pay/admin/], mfa: 15m}]}
`

func TestUpgradeClosesTheRulesThatSnapshotCheckLists(t *testing.T) {
	t.Parallel()
	old, current := harness.Released(t), harness.Binary(t)
	m := harness.StartMixedMesh(t, old)
	node, host := m.Named("ctl-eu"), harness.MixedDatabaseHost
	rules := func(fields string) string {
		return m.Write("unsafe.yaml", fmt.Sprintf(unsafeRules, host, m.App, fields, harness.MixedAppHost))
	}
	checkSnapshot := func(name string) string {
		file := filepath.Join(m.Dir, name)
		m.By(old).Run("save", "snapshot", "--out", file)
		return m.By(current).Run("check", "--snapshot", file)
	}
	isPublic := func() bool {
		client := dev.Client(m.ClientConfig(node.Dial))
		defer client.CloseIdleConnections()
		resp := must.Get(client.Do(must.Get(http.NewRequestWithContext(t.Context(), http.MethodGet, "https://"+host+"/", nil))))
		defer resp.Body.Close()
		return resp.StatusCode == http.StatusOK
	}

	m.By(old).Run("apply", "-f", rules("title: Shop"), "--wait")
	if !isPublic() {
		t.Fatal("the old release refuses an anonymous request, so the upgrade has nothing to close")
	}

	closed, kept, _ := strings.Cut(checkSnapshot("before.snapshot"), "Kept by this release")
	if !strings.Contains(closed, "Route/shop.web: allow[0]") || !strings.Contains(closed, "tags: {accept: zone_public}") ||
		!strings.Contains(kept, "Route/pay: allow[1]: mfa has no effect") {
		t.Errorf("check --snapshot lists %q as closed and %q as kept, want Route/shop.web and Route/pay with their edits",
			closed, kept)
	}

	node.Restart(current)
	m.IsHealthy()
	if isPublic() {
		t.Error("the upgraded node serves the closed route to an anonymous caller")
	}
	m.LedBy(node, func() {
		harness.Says(m.By(current), false, "The rule is closed", "status")
		harness.Says(m.By(current), false, "anyone: true", "get", "route", "shop.web", "-o", "yaml")
		m.By(current).Run("apply", "-f", m.Write("other.yaml", m.Route("other", "/other", "")))
	})

	// The old release stores the acceptance, so an owner can add it before upgrading.
	m.LedBy(m.Named("ctl-us"), func() {
		m.By(old).Run("apply", "-f", rules("tags: {accept: zone_public}"), "--wait")
	})
	if !isPublic() {
		t.Error("the upgraded node refuses an anonymous caller although an owner has accepted the rule")
	}
	if out := checkSnapshot("accepted.snapshot"); strings.Contains(out, "Route/shop.web") {
		t.Errorf("check --snapshot lists the accepted route:\n%s", out)
	}
}
