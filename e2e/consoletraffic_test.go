package e2e_test

import (
	"fmt"
	"net/http"
	"net/http/httptest"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"github.com/chromedp/chromedp"
	"github.com/chromedp/chromedp/kb"

	"github.com/iapmesh/iapmesh/e2e/internal/harness"
)

// TestConsoleLinksFailingRouteToItsAuditRecords follows a failing route from the overview to its audit records, by keyboard.
func TestConsoleLinksFailingRouteToItsAuditRecords(t *testing.T) {
	t.Parallel()
	b := openCheckedBrowser(t)
	m, west := b.mesh, b.mesh.In("eu-west")
	application := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		if r.URL.Path == "/shop/checkout" {
			w.WriteHeader(http.StatusInternalServerError)
		}
	}))
	t.Cleanup(application.Close)

	file := filepath.Join(t.TempDir(), "shop.yaml")
	route := fmt.Sprintf("{kind: Route, name: shop, hosts: [%s], path: /shop, identity_providers: [dev], "+
		"allow: [{authenticated: true}], upstreams: [{url: %q}]}", m.Hosts.Echo, application.URL)
	if err := os.WriteFile(file, []byte(route), 0o600); err != nil {
		t.Fatal(err)
	}
	m.Run("apply", "-f", file, "--wait")

	ana := m.Person("ana")
	ana.SignsIn(west, m.Hosts.Echo)
	ana.Asks(west, m.Hosts.Echo, "/shop/cart", http.StatusOK)
	ana.Asks(west, m.Hosts.Echo, "/shop/checkout", http.StatusInternalServerError)

	b.signsInAs("ana", west.Console+"/")
	b.checks("traffic-overview", "Busiest routes", "Failing routes", "%)", "Add application", "History")
	b.clicks("shop")
	b.clicks("Show the last 24 hours")
	b.clicks("eu-west")
	b.checks("traffic-route", "Traffic in the last 24 hours in eu-west", "p95", application.URL, "Missing data")
	if b.script(`String(getComputedStyle(document.querySelector(".is-bad rect")).fill !=
		getComputedStyle(document.querySelector(".chart rect")).fill)`) != "true" {
		t.Error("the chart draws errors and requests in the same color, want different colors")
	}
	if b.script(`String(document.querySelector("rect.gap, .gap rect"))`) != "null" {
		t.Error("the chart draws missing data as a bar, want no bar")
	}

	harness.Eventually(t, pageWithin, "query audit --errors returns only the failed request", func() error {
		out := m.Run("query", "audit", "--errors", "--region", "eu-west")
		if !strings.Contains(out, " 500 in") || strings.Contains(out, "/shop/cart") {
			return fmt.Errorf("got %q", out)
		}
		return nil
	})
	b.clicks("Errors in the audit log")
	b.checks("traffic-errors", "of shop in eu-west in the last 24 hours", "500 in")

	m.Run("apply", "-f", "devices.yaml", "--wait")
	m.Run("revoke", "device", "laptops/dev-laptop")
	harness.Eventually(t, pageWithin, "query audit --device returns only the device's records", func() error {
		out := m.Run("query", "audit", "--device", "laptops/DEV-laptop")
		if !strings.Contains(out, "revoke.device") || strings.Contains(out, "/shop/cart") {
			return fmt.Errorf("got %q", out)
		}
		return nil
	})
	b.clicks("Audit")
	b.does("search", chromedp.SendKeys("#q", "laptops/dev-laptop"+kb.Enter))
	b.reads("for “laptops/dev-laptop”", "Based on")
}
