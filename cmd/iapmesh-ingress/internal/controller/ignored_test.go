package controller_test

import (
	"testing"
	"time"

	networkingv1 "k8s.io/api/networking/v1"
)

func TestOtherControllersRestrictionIsReportedUntilRemoved(t *testing.T) {
	const key = "haproxy.org/allow-list"
	simulate(t, func(t *testing.T, f *fixture) {
		f.create("orders", "orders")
		f.settle()

		f.edit("orders", func(ing *networkingv1.Ingress) { ing.Annotations[key] = "10.0.0.0/8" })
		f.settle()
		f.wantRoute("orders", "orders for okta/shop")
		f.wantReport("orders", "AnnotationIgnored", key)

		f.stop()
		f.start()
		f.advance(31 * time.Minute)
		if got, want := f.writes(), "1 commits, 1 status writes, 4 Events"; got != want {
			t.Errorf("writes = %s, want %s: the Warning must be repeated once", got, want)
		}
		f.wantReport("orders", "AnnotationIgnored", key)

		f.edit("orders", func(ing *networkingv1.Ingress) { delete(ing.Annotations, key) })
		f.advance(time.Hour)
		f.wantReport("orders", "Published", "")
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
			if f.commits != 1 {
				t.Errorf("commits = %d, want only the initial one", f.commits)
			}
		})
	}
}
