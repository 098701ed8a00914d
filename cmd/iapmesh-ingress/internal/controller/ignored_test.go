package controller_test

import (
	"slices"
	"strings"
	"testing"
	"time"

	corev1 "k8s.io/api/core/v1"
	networkingv1 "k8s.io/api/networking/v1"
)

func TestOtherControllersRestrictionClosesIngressUntilRemoved(t *testing.T) {
	const key = "haproxy.org/allow-list"
	simulate(t, func(_ *testing.T, f *fixture) {
		f.create("orders", "orders")
		f.settle()

		f.edit("orders", func(ing *networkingv1.Ingress) { ing.Annotations[key] = "10.0.0.0/8" })
		f.settle()
		f.wantRoute("orders", "closed")
		f.wantReport("orders", "Invalid", key)

		f.edit("orders", func(ing *networkingv1.Ingress) { delete(ing.Annotations, key) })
		f.settle()
		f.wantRoute("orders", "orders for okta/shop")
		f.wantReport("orders", "Published", "")
	})
}

func TestIngressMustChooseAmongSeveralIdentityProviders(t *testing.T) {
	simulate(t, func(t *testing.T, f *fixture) {
		f.create("orders", "orders")
		f.settle()

		// The published Ingress keeps its provider, and a new Ingress is refused.
		f.store(strings.ReplaceAll(provider, "okta", "customers"))
		f.store(strings.Replace(shopZone, "[okta]", "[okta, customers]", 1))
		f.create("new", "new")
		f.advance(time.Minute)
		f.wantRoute("orders", "orders for okta/shop")
		if got := f.route("orders").IdentityProviders; !slices.Equal(got, []string{"okta"}) {
			t.Errorf("providers after the zone gained one = %v, want only okta", got)
		}
		f.wantReport("new", "Invalid", "does not set identity_providers")

		f.annotate("orders", "{allow: [{groups: [okta/shop]}], identity_providers: [okta, customers]}")
		f.settle()
		f.wantRoute("orders", "orders for okta/shop")

		// The stored route has all of the zone's providers, as if the controller of 0.8 had written it.
		f.annotate("orders", "allow: [{groups: [okta/shop]}]")
		f.settle()
		f.wantRoute("orders", "closed")
		f.wantReport("orders", "Invalid", "does not set identity_providers")
	})
}

func TestACMESolverIngressDoesNotDisableApplicationRoute(t *testing.T) {
	const challenge, solver = "/.well-known/acme-challenge/token", "cm-acme-http-solver-x7k2p"
	for _, pathType := range []networkingv1.PathType{"Exact", "ImplementationSpecific"} {
		simulate(t, func(t *testing.T, f *fixture) {
			// The solver's own Ingress is older, so it would otherwise get the host.
			f.create("solver", "orders")
			f.edit("solver", func(ing *networkingv1.Ingress) { ing.Spec.Rules[0].HTTP.Paths = nil })
			f.addPath("solver", challenge, pathType, solver)
			f.create("orders", "orders")
			f.settle()
			f.wantReport("solver", "Invalid", "DNS-01")
			f.wantReport("orders", "Published", "")

			f.addPath("orders", challenge, pathType, solver)
			f.edit("orders", func(ing *networkingv1.Ingress) {
				rule := f.ingresses["solver"].Spec.Rules[0]
				rule.Host = "only-in-the-certificate.example.org"
				ing.Spec.Rules = append(ing.Spec.Rules, rule)
			})
			f.settle()
			f.wantRoute("orders", "orders for okta/shop")
			f.wantReport("orders", "SolverIgnored", "DNS-01")

			// The Warning is repeated before it expires.
			events := len(f.events)
			f.advance(31 * time.Minute)
			f.wantReport("orders", "SolverIgnored", "DNS-01")
			if !slices.ContainsFunc(f.events[events:], func(e *corev1.Event) bool { return e.Reason == "SolverIgnored" }) {
				t.Error("no new SolverIgnored Event after 31 minutes, want it repeated")
			}
			if f.commits != 1 {
				t.Errorf("commits = %d, want only the initial one", f.commits)
			}
		})
	}
}
