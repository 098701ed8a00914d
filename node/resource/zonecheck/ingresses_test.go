package zonecheck_test

import (
	"strings"
	"testing"

	"github.com/iapmesh/iapmesh/internal/diag/sideeffect"
	"github.com/iapmesh/iapmesh/node/resource"
	"github.com/iapmesh/iapmesh/node/resource/zonecheck"
	"github.com/iapmesh/iapmesh/testkit/must"
)

const ingressRoute = "shop.k8s.orders.9k1854stkg6obeicdqj5i29"

// ingress returns a route as the Ingress controller writes it.
func ingress(lines ...string) string {
	if !strings.Contains(strings.Join(lines, ""), "identity_providers") {
		lines = append(lines, "identity_providers: [okta]")
	}
	return route(ingressRoute, append(lines, "hosts: [orders.shop.example.com]")...)
}

func zonePolicy(principal, condition string) string {
	return "---\nkind: Policy\nname: p\ncedar: |\n  @id(\"p\") permit (" + principal +
		`, action, resource in Zone::"shop")` + condition + ";\n"
}

// withProviders compiles a mesh in which Zone/shop has these providers.
func withProviders(t *testing.T, providers, resources string) *resource.Configuration {
	t.Helper()
	docs := parse(t, strings.Replace(mesh, "[okta, entra]", providers, 1)+resources+
		"---\n{kind: Service, name: monitor}")
	for i := range docs {
		docs[i].Source = "shop/orders"
	}
	return must.Get(resource.Compile(docs, nil))
}

func TestReplacingProviderWarnsIfItsUsersGainAccessToIngress(t *testing.T) {
	t.Parallel()
	const signedIn, staff = "allow: [{authenticated: true}]", "allow: [{groups: [okta/shop]}]"

	for name, tc := range map[string]struct {
		resources string
		opens     bool
	}{
		"everyone signed in":   {ingress(signedIn), true},
		"a domain":             {ingress("allow: [{domains: [example.com]}]"), true},
		"an address":           {ingress("allow: [{emails: [ana@example.com]}]"), true},
		"a closed Ingress":     {ingress(signedIn, "deny: [{anyone: true}]"), true},
		"the provider's user":  {ingress("allow: [{users: [entra/ana], paths: [/a/], mfa: 1h}]"), true},
		"a policy for users":   {ingress() + zonePolicy("principal is User", ""), true},
		"a policy for a group": {ingress(staff) + zonePolicy(`principal in Group::"entra/Finance"`, ""), true},
		"a policy for a domain": {ingress() + zonePolicy("principal is User",
			` when { principal has domain && principal.domain == "example.com" }`), true},

		"another provider's group": {ingress(staff), false},
		"another provider's user":  {ingress("allow: [{users: [okta/ana]}]"), false},
		"a policy for a Service":   {ingress(staff) + zonePolicy(`principal == Service::"monitor"`, ""), false},
		"a public Ingress":         {ingress("allow: [{anyone: true}]"), false},
		"its own providers":        {ingress(signedIn, "identity_providers: []"), false},
		"a read-only route":        {ingress(signedIn, "sensitivity: 3"), false},
		"not an Ingress":           {web(signedIn, "identity_providers: [okta]"), false},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			okta, entra := withProviders(t, "[okta]", tc.resources), withProviders(t, "[entra]", tc.resources)
			both := withProviders(t, "[okta, entra]", tc.resources)

			found := sideeffect.Filter(zonecheck.Findings(okta, entra, nil))
			named := len(found) == 1 && strings.Contains(found[0].Text, "1 Ingress: shop/orders.")
			if named != tc.opens || !tc.opens && len(found) > 0 {
				t.Errorf("findings = %v, want one that names the Ingress only if the new provider opens it (opens = %v)",
					found, tc.opens)
			}
			if got := append(zonecheck.Openings(okta, both), zonecheck.Openings(both, okta)...); len(got) > 0 {
				t.Errorf("Openings after adding or removing a second provider = %v, want none", got)
			}
		})
	}
}

func TestRemovingProviderReportsIngressOpenedToRemainingProvider(t *testing.T) {
	t.Parallel()
	routes := ingress("allow: [{authenticated: true}]")

	got := zonecheck.Openings(withProviders(t, "[okta, entra]", routes), withProviders(t, "[entra]", routes))
	if len(got) != 1 || got[0].Provider != "entra" {
		t.Errorf("Openings = %v, want one for the provider entra", got)
	}
}
