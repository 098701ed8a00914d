package control_test

import (
	"fmt"
	"slices"
	"strings"
	"testing"

	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/internal/feature"
	"github.com/iapmesh/iapmesh/node/resource"
	"github.com/iapmesh/iapmesh/testkit/must"
)

func TestDeletingResourceInUseListsReferrersOnce(t *testing.T) {
	t.Parallel()
	route := func(name, fields string) string {
		return fmt.Sprintf(`{kind: Route, name: %[1]s, hosts: [%[1]s.example.com], upstreams: [{url: "http://127.0.0.1:1"}], %s}`,
			name, fields)
	}
	docs := []string{
		ssoProvider, strings.Replace(ssoProvider, "name: sso", "name: staff", 1),
		strings.ReplaceAll(settingsWith(""), "sso/", "staff/"),
		"{kind: Zone, name: top}", "{kind: Zone, name: inner, parents: [top]}",
		strings.NewReplacer("sso/", "staff/", "[sso]", "[staff]").Replace(shopZone),
		"{kind: TemporaryGroup, name: oncall, requesters: [staff/eng], approvers: [staff/leads], max: 1h}",
		"{kind: Service, name: ci}",
		`{kind: Schedule, name: office, time_zone: UTC, days: [mon], from: "09:00", to: "17:00"}`,
		route("api", "zone: top, allow: [{services: [ci], hours: office}]"),
		`{kind: Policy, name: closed, cedar: '@id("closed") forbid (principal, action, resource == Route::"api") when { context.http.method == "PUT" };'}`,
	}
	for i := range 16 {
		docs = append(docs, route(fmt.Sprintf("r%02d", i), "identity_providers: [sso], "+allowAll))
	}

	w := newFixture(t).start()
	w.runs(w.firstNode, feature.All().Names())
	must.Get(w.Apply(t.Context(), "admin/ana", apply(t, strings.Join(docs, "\n---\n"))))

	const routes = "Route/r00, Route/r01, Route/r02, Route/r03, Route/r04, Route/r05, Route/r06, Route/r07, " +
		"Route/r08, Route/r09 and 6 more"
	for ref, referrers := range map[resource.Ref]string{
		{Kind: "IdentityProvider", Name: "sso"}:   routes,
		{Kind: "IdentityProvider", Name: "staff"}: "Settings/mesh, TemporaryGroup/oncall, Zone/shop",
		{Kind: "Settings", Name: "mesh"}:          routes,
		{Kind: "Zone", Name: "top"}:               "Route/api, Zone/inner",
		{Kind: "Service", Name: "ci"}:             "Route/api",
		{Kind: "Schedule", Name: "office"}:        "Route/api",
		{Kind: "Route", Name: "api"}:              "Policy/closed",
	} {
		_, err := w.Delete(t.Context(), "admin/ana", ref)
		wantKind(t, "delete "+ref.String(), err, fault.Invalid, ref.String()+" is still used by "+referrers+":")
		if strings.Contains(fmt.Sprint(err), "\n") {
			t.Errorf("delete %s: error = %v, want a single line that reports one problem", ref, err)
		}
	}

	// An unrelated problem in the same change is still reported, and so is every referrer that is not listed.
	mixed := apply(t, route("new", "identity_providers: [nowhere], "+allowAll))
	mixed.Delete = []string{"IdentityProvider/sso"}
	_, err := w.Apply(t.Context(), "admin/ana", mixed)
	wantKind(t, "the deletion", err, fault.Invalid, "IdentityProvider/sso is still used by "+routes)
	wantKind(t, "the new route", err, fault.Invalid, `there is no IdentityProvider "nowhere"`)
	if objects := fault.InfoOf(err).Objects; !slices.Contains(objects, "route/r15") {
		t.Errorf("objects of the error = %q, want them to include route/r15", objects)
	}
}
