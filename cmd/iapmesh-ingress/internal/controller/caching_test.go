package controller_test

import (
	"strings"
	"testing"
	"time"

	corev1 "k8s.io/api/core/v1"
)

const cachingHeaders = "\nresponse_headers: {Cache-Control: public}"

func (f *fixture) wantCacheControl(host, want string) {
	f.t.Helper()
	f.wantRoute(host, "orders for okta/leads")
	if got := f.route(host).ResponseHeaders["Cache-Control"]; got != want {
		f.t.Errorf("Cache-Control of %s = %q, want %q", host, got, want)
	}
}

func (f *fixture) wantOmissionWarning(host string) {
	f.t.Helper()
	last := f.events[len(f.events)-1]
	if last.Type != corev1.EventTypeWarning || last.Reason != "RouteWarning" ||
		!strings.Contains(last.Message, "omitted Cache-Control for "+host+".shop.example.com, because") {
		f.t.Errorf("last Event = %s %s %q, want a RouteWarning about the omitted Cache-Control",
			last.Type, last.Reason, last.Message)
	}
	if len(f.ingresses["orders"].Status.LoadBalancer.Ingress) == 0 {
		f.t.Error("the Ingress has no address, want it to keep its address")
	}
}

func TestNewRouteOmitsPublicCacheControlHeader(t *testing.T) {
	simulate(t, func(_ *testing.T, f *fixture) {
		f.create("orders", "orders")
		f.annotate("orders", onlyLeads+cachingHeaders)
		f.settle()
		f.wantCacheControl("orders", "")
		f.wantOmissionWarning("orders")

		f.annotate("orders", onlyLeads)
		f.settle()
		f.wantReport("orders", "Published", "")

		// This edit changes no route, and it happens while the controller is stopped.
		f.stop()
		f.annotate("orders", onlyLeads+cachingHeaders)
		f.start()
		f.settle()
		f.wantOmissionWarning("orders")
	})
}

func TestExistingRouteLosesPublicCacheControlHeaderWhenZoneBecomesPrivate(t *testing.T) {
	simulate(t, func(_ *testing.T, f *fixture) {
		f.store(shopZone + "  public: true")
		f.create("orders", "orders")
		f.annotate("orders", onlyLeads+cachingHeaders)
		f.settle()
		f.wantCacheControl("orders", "public")

		f.store(shopZone)
		f.advance(time.Minute)
		f.wantCacheControl("orders", "")
		f.wantOmissionWarning("orders")
	})
}
