package proxy_test

import (
	"net/http"
	"net/http/httptest"
	"strings"
	"testing"

	"github.com/iapmesh/iapmesh/audit"
)

const officeYAML = `---
kind: Route
name: office
hosts: [office.example.com]
upstreams: [{url: http://APP}]
allow: [{anyone: true, ips: [127.0.0.0/8, 10.0.0.0/8, 198.51.100.7]}]
deny: [{anyone: true, ips: [203.0.113.0/24]}]
---
kind: Route
name: staff
hosts: [staff.example.com]
upstreams: [{url: http://APP}]
identity_providers: [okta]
allow: [{groups: [okta/staff], ips: [127.0.0.0/8]}]
---
kind: Route
name: anywhere
hosts: [anywhere.example.com]
upstreams: [{url: http://APP}]
allow: [{anyone: true}]
`

func TestIPRulesFailClosedBehindUntrustedProxy(t *testing.T) {
	t.Parallel()
	mesh := newTestMesh(t, options{routes: officeYAML, trusted: "10.9.0.0/16"})

	const xff, balancer, trusted, office = "X-Forwarded-For", "10.1.0.1", "10.9.0.1", "198.51.100.7"
	for name, tc := range map[string]struct {
		peer, header, value string
		allowed, blamed     bool
	}{
		"a direct client":       {peer: balancer, header: "Accept", allowed: true},
		"an untrusted balancer": {peer: balancer, header: xff, value: "10.1.0.2", blamed: true},
		"with Forwarded":        {peer: balancer, header: "Forwarded", value: "for=192.0.2.1", blamed: true},
		"with an empty header":  {peer: "127.0.0.1", header: xff, blamed: true},

		"an office proxy":      {peer: office, header: xff, value: "192.168.1.5", allowed: true},
		"a denied client":      {peer: office, header: "Forwarded", value: "for=203.0.113.9"},
		"an outsider's header": {peer: "192.0.2.1", header: xff, value: office},

		"a trusted balancer":        {peer: trusted, header: xff, value: "10.1.0.2", allowed: true},
		"a repeated client":         {peer: trusted, header: xff, value: "10.1.0.2, 10.1.0.2", allowed: true},
		"an untrusted second tier":  {peer: trusted, header: xff, value: "192.0.2.1, " + balancer, blamed: true},
		"an office proxy behind it": {peer: trusted, header: xff, value: "192.168.1.5, " + office, allowed: true},
		"an unnamed client":         {peer: trusted, header: xff, value: "unknown", blamed: true},
	} {
		get := func(host string) *httptest.ResponseRecorder {
			r := httptest.NewRequestWithContext(t.Context(), http.MethodGet, "https://"+host+"/", nil)
			r.RemoteAddr, r.RequestURI = tc.peer+":1234", "/"
			r.Header.Set(tc.header, tc.value)
			w := httptest.NewRecorder()
			mesh.proxy.ServeHTTP(w, r)
			return w
		}

		res := get("office.example.com")
		blamed := strings.Contains(res.Body.String(), "trusted_proxies")
		if (res.Code == http.StatusOK) != tc.allowed || blamed != tc.blamed {
			t.Errorf("%s: response = %d %s, want allowed: %t, trusted_proxies named: %t", name, res.Code, res.Body,
				tc.allowed, tc.blamed)
		}
		if res := get("anywhere.example.com"); res.Code != http.StatusOK {
			t.Errorf("%s: status on a route without IP rules = %d, want 200", name, res.Code)
		}
	}
}

func TestDenyOnRouteWithoutSignInAnswers403(t *testing.T) {
	t.Parallel()
	mesh := newTestMesh(t, options{routes: officeYAML + `---
kind: Route
name: hooks
hosts: [hooks.example.com]
upstreams: [{url: http://APP}]
allow: [{authenticated: true}]
deny: [{ips: [203.0.113.0/24]}, {domains: [example.org]}, {emails: [eve@example.com]}]
`})

	for _, tc := range []struct {
		host, peer string
		want       int
	}{
		{"office.example.com", "203.0.113.9", http.StatusForbidden},
		{"hooks.example.com", "203.0.113.9", http.StatusForbidden},
		{"hooks.example.com", "192.0.2.1", http.StatusUnauthorized}, // a service's token would help
	} {
		r := httptest.NewRequestWithContext(t.Context(), http.MethodGet, "https://"+tc.host+"/", nil)
		r.RemoteAddr, r.RequestURI = tc.peer+":1234", "/"
		w := httptest.NewRecorder()
		mesh.proxy.ServeHTTP(w, r)

		if w.Code != tc.want {
			t.Errorf("response of %s to %s = %d %s, want %d", tc.host, tc.peer, w.Code, w.Body, tc.want)
		}
	}
}

func TestDenialForUnknownAddressNamesTrustedProxies(t *testing.T) {
	t.Parallel()
	mesh := newTestMesh(t, options{routes: officeYAML})

	for _, accept := range []string{"text/html", "application/json"} {
		r := mesh.request(http.MethodGet, "staff.example.com", "/", mesh.ana())
		r.Header.Set("Accept", accept)
		r.Header.Set("X-Forwarded-For", "192.0.2.1")
		res := mesh.do(r)
		if res.StatusCode != http.StatusForbidden || !strings.Contains(res.body, "trusted_proxies") {
			t.Errorf("response in %s = %d %s, want 403 that names trusted_proxies", accept, res.StatusCode, res.body)
		}
	}

	record := mesh.awaitRecords(audit.KindDecision, 2)[0]
	if !strings.Contains(record.Reason, "trusted_proxies") || record.Detail["forwarded_for"] != "192.0.2.1" {
		t.Errorf("record = %+v, want a reason that names trusted_proxies, and the forwarded address", record)
	}
}

func TestForwardAuthDoesNotTakeBalancerBeforeIngressForClient(t *testing.T) {
	t.Parallel()
	mesh := newTestMesh(t, options{routes: officeYAML, ingresses: "127.0.0.0/8"})

	for chain, want := range map[string]int{"10.1.0.1": 200, "192.0.2.1, 10.1.0.1": 403} {
		res := mesh.forwardAuth(byParts("GET", "office.example.com", "/"), nil,
			map[string]string{"X-Forwarded-For": chain})
		if res.StatusCode != want {
			t.Errorf("status for the chain %s = %d, want %d", chain, res.StatusCode, want)
		}
	}
}

func TestOtherRegionAlsoTreatsAddressAsUnknown(t *testing.T) {
	t.Parallel()
	mesh := newFarMesh(t, options{routes: farRoutesYAML + `---
kind: Policy
name: office
cedar: |
  @id("office") forbid (principal, action, resource) when { context.session.region == Region::"us-east" }
  unless { context.session.ip.isLoopback() };
`}, "us")

	for header, want := range map[string]int{"X-Other": 200, "X-Forwarded-For": 403, "Forwarded": 403} {
		r := mesh.request(http.MethodGet, "billing.example.com", "/", mesh.ana())
		r.Header.Set(header, "unknown")
		if res := mesh.do(r); res.StatusCode != want {
			t.Errorf("status with %s = %d, want %d", header, res.StatusCode, want)
		}
	}
}
