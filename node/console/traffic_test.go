package console_test

import (
	"fmt"
	"net/http"
	"net/http/httptest"
	"regexp"
	"strings"
	"testing"

	"github.com/iapmesh/iapmesh/testkit/nodetest"
	"github.com/iapmesh/iapmesh/testkit/tier"
)

func TestRoutePageTrafficCountsMatchActualResponses(t *testing.T) {
	t.Parallel()
	tier.Long(t)

	mesh := nodetest.StartWithConsole(t, "eu-west")
	west, edge := mesh.In("eu-west"), mesh.AddNode("edge", "proxy")
	application := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		if r.URL.Path == "/far/fail" {
			w.WriteHeader(http.StatusInsufficientStorage)
		}
	}))
	t.Cleanup(application.Close)

	// With before_forward, each status is in a separate outcome record, as it is for slow requests.
	const route = "---\n{kind: Route, name: %s, hosts: [echo.localhost], path: /%[1]s, identity_providers: [dev], " +
		"allow: [{authenticated: true}], upstreams: [{url: %q, region: edge}], %s}\n"
	mesh.AwaitRollout(mesh.Apply(fmt.Sprintf(route, "far", application.URL, "audit: {durable: before_forward}") +
		fmt.Sprintf(route, "limited", application.URL, "rate: 1/h")))
	user, viewer := west.SignIn(ana), signIn(t, mesh, west, bob)

	awaitStatus := func(path string, status int) {
		mesh.Eventually(path+" responds", func() bool { return user.Poll(west, nodetest.EchoHost, path) == status })
	}
	awaitStatus("/far/ok", http.StatusOK)
	awaitStatus("/far/fail", http.StatusInsufficientStorage)
	awaitStatus("/limited", http.StatusTooManyRequests)
	awaitStatus("/limited", http.StatusTooManyRequests) // this refusal is only counted, not recorded individually
	user.Visit(west, nodetest.FinanceHost, "/")

	// A busy machine may have repeated requests, so the patterns accept higher counts.
	shows := func(path, pattern string) {
		t.Helper()
		var text string
		defer func() {
			if t.Failed() {
				t.Log(text)
			}
		}()
		mesh.Eventually(path+" shows "+pattern, func() bool {
			text = viewer.get(path).text
			return regexp.MustCompile(pattern).MatchString(text)
		})
	}
	const failingRow = ` \d+ \d+ \(\d+%\) (\d+ 0 )?[\d.]+ m?s [\d.]+ m?s`
	shows("/", "Add application History.*Busiest routes.* limited .*Failing routes.* far"+failingRow)
	shows("/access/route/far", "Traffic in.*edge( partial data)? 0 0 0 0 .*eu-west( partial data)?"+failingRow)
	shows("/access/route/far?period=24h&region=edge", "(?i)no traffic.* in the last 24 hours in edge.*eu-west")
	shows("/access/route/limited?period=24h", "Rate-limited requests [2-9]")
	shows("/access/route/billing", "Refusals [1-9].*Rate-limited requests 0")

	const errorsLink = "/audit?from=1h&region=eu-west&route=far&answer=errors"
	page := viewer.sees("/access/route/far?region=eu-west", "Errors in the audit log")
	if !strings.Contains(page.html, strings.ReplaceAll(errorsLink, "&", "&amp;")) {
		t.Errorf("the route page has no link to %s", errorsLink)
	}
	page = viewer.sees(errorsLink, "Failed 507 in", "--region eu-west --errors")
	if strings.Contains(page.text, " 200 in") || strings.Contains(page.text, "edge-1 edge") {
		t.Errorf("the errors in eu-west include other records: %s", page.text)
	}
	viewer.sees("/audit?route=far", "Allowed, then failed 507 in")
	viewer.sees("/access/user?q=https://echo.localhost/far/ok", "Search results for", "limited")
	viewer.sees("/audit?answer=rate-limited", "GET echo.localhost/limited")
	viewer.sees("/audit?device=laptops/lost", "No entries for the device “laptops/lost”", "--device laptops/lost")

	mesh.AwaitRollout(mesh.Apply(`{kind: Route, name: build, hosts: [build.localhost], identity_providers: [dev],
  ssh: {accounts: [root]}, allow: [{authenticated: true}], upstreams: [{url: "ssh://127.0.0.1:1", region: edge,
  host_key: ssh-ed25519 AAAAC3NzaC1lZDI1NTE5AAAAI` + strings.Repeat("A", 43) + `}]}`))
	viewer.sees("/audit?route=build&region=eu-west", "Clear the region filter")

	if page := signedOutUser(t, mesh, west).get("/access/route/far"); strings.Contains(page.text, "Traffic") {
		t.Errorf("traffic is shown without a console role: %s", page.text)
	}

	edge.Stop()
	page = viewer.sees("/access/route/far?region=edge", "No traffic data from edge-1", "Requests no data")
	if !strings.Contains(page.html, `class="gap" x="0.00%" width="100.00%"`) {
		t.Errorf("the traffic chart shows no gap for the stopped proxy: %s", page.html)
	}
}

func TestRoutePageShowsChartsOnlyWithTraffic(t *testing.T) {
	t.Parallel()
	tier.Long(t)

	mesh := nodetest.StartWithConsole(t, "eu-west")
	west := mesh.In("eu-west")
	viewer := signIn(t, mesh, west, bob)

	page := viewer.sees("/access/route/billing", "No traffic was reported in the last hour",
		"Show the last 24 hours")
	if strings.Contains(page.html, `class="chart"`) {
		t.Errorf("a route without traffic has charts: %s", page.text)
	}

	// A refusal is traffic, too.
	west.SignIn(ana).Visit(west, nodetest.FinanceHost, "/")
	page = viewer.sees("/access/route/billing", "Refusals in the audit log")
	if strings.Count(page.html, `class="chart"`) != 5 || strings.Contains(page.text, "No traffic was") {
		t.Errorf("a route with traffic lacks its charts: %s", page.text)
	}
}
