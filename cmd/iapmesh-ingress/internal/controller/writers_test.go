package controller_test

import (
	"strings"
	"testing"
	"time"

	networkingv1 "k8s.io/api/networking/v1"
)

// appliedByOther makes the current routes look as if another cluster's controller had applied them.
func (f *fixture) appliedByOther() {
	f.others = map[string]string{}
	for _, r := range f.config.Routes {
		f.others[r.Name] = "old-cluster"
	}
}

func TestAnotherEditorsRoutesAreKeptUntilHandover(t *testing.T) {
	tests := map[string]struct {
		differ func(*fixture)
		after  string
	}{
		"no Ingress":   {func(f *fixture) { f.remove("orders") }, "none"},
		"other rules":  {func(f *fixture) { f.annotate("orders", onlyLeads) }, "orders for okta/leads"},
		"invalid":      {func(f *fixture) { f.annotate("orders", "alow: []") }, "closed"},
		"another host": {func(f *fixture) { f.setHost("orders", "next") }, "none"},
		"another path": {func(f *fixture) { f.addPath("orders", "/new", networkingv1.PathTypePrefix, "web") },
			"orders for okta/shop"},
	}
	for name, test := range tests {
		t.Run(name, func(t *testing.T) {
			simulate(t, func(t *testing.T, f *fixture) {
				f.create("orders", "orders")
				f.settle()
				f.appliedByOther()

				test.differ(f)
				f.create("cart", "cart")
				f.advance(10 * time.Minute)
				f.wantRoute("orders", "orders for okta/shop")
				f.wantReport("cart", "Published", "")
				if f.ingresses["orders"] != nil {
					f.wantReport("orders", "ControllerConflict", "Service/old-cluster")
				}
				if err := f.controller.Ready(); err == nil || !strings.Contains(err.Error(), "Service/old-cluster") {
					t.Errorf("Ready() = %v, want an error that names Service/old-cluster", err)
				}
				if len(f.config.Routes) != 2 {
					t.Errorf("routes = %d, want 2", len(f.config.Routes))
				}

				f.others = nil
				f.advance(time.Minute)
				f.wantRoute("orders", test.after)
				if err := f.controller.Ready(); err != nil {
					t.Errorf("Ready() after the handover = %v, want nil", err)
				}
			})
		})
	}
}

func TestControllerUpdatesOwnRouteAndLeavesOtherEditorsRoute(t *testing.T) {
	simulate(t, func(t *testing.T, f *fixture) {
		f.create("orders", "orders")
		f.addPath("orders", "/api", networkingv1.PathTypePrefix, "web")
		f.settle()
		f.appliedByOther()
		delete(f.others, f.route("orders").Name)

		f.annotate("orders", onlyLeads)
		f.settle()
		f.wantRoute("orders", "orders for okta/leads")
		f.wantReport("orders", "ControllerConflict", "")
		if got := f.config.Match("orders.shop.example.com", "/api").Allow[0].Groups[0]; got != "okta/shop" {
			t.Errorf("the other editor's route allows %s, want it unchanged (okta/shop)", got)
		}
	})
}

func TestHostOfAnotherEditorIsReportedAsConflict(t *testing.T) {
	simulate(t, func(_ *testing.T, f *fixture) {
		f.create("theirs", "taken")
		f.settle()
		f.appliedByOther()
		f.create("ours", "ours")
		f.settle()

		f.remove("theirs")
		f.setHost("ours", "taken")
		f.settle()
		f.wantRoute("taken", "theirs for okta/shop")
		f.wantRoute("ours", "none")
		f.wantReport("ours", "HostConflict", "")
	})
}
