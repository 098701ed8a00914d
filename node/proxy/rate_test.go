package proxy_test

import (
	"net/http"
	"slices"
	"strings"
	"testing"

	"github.com/coder/websocket"

	"github.com/iapmesh/iapmesh/audit"
	"github.com/iapmesh/iapmesh/node/proxy/tunnel"
)

const rateYAML = `---
kind: Route
name: limited
hosts: [limited.example.com]
upstreams: [{url: http://APP}]
identity_providers: [okta]
allow: [{anyone: true}]
deny: [{paths: [/admin/]}]
cors: {origins: [https://shop.example.com]}
rate: 2/h
`

// expectStatuses sends one request for each wanted status and compares the results. The address is sent in
// X-Forwarded-For, so it counts only if the mesh has trusted proxies.
func (mesh *testMesh) expectStatuses(cookie *http.Cookie, address, path string, want ...int) {
	mesh.t.Helper()
	var got []int
	for range want {
		r := mesh.request(http.MethodGet, "limited.example.com", path, cookie)
		r.Header.Set("X-Forwarded-For", address)
		got = append(got, mesh.do(r).StatusCode)
	}
	if !slices.Equal(got, want) {
		mesh.t.Errorf("statuses of GET %s from %q = %v, want %v", path, address, got, want)
	}
}

func TestRateLimitCountsUsersBySubjectAndOthersByAddress(t *testing.T) {
	t.Parallel()
	mesh := newTestMesh(t, options{routes: rateYAML, trusted: "127.0.0.0/8"})
	mesh.expectStatuses(nil, "192.0.2.1", "/", 200, 200, 429)
	mesh.expectStatuses(nil, "192.0.2.2", "/", 200)
	mesh.expectStatuses(nil, "2001:db8::1", "/", 200, 200)
	mesh.expectStatuses(nil, "2001:db8::2", "/", 429)
	mesh.expectStatuses(nil, "2001:db8:0:1::1", "/", 200)
	mesh.expectStatuses(mesh.ana(), "192.0.2.1", "/", 200, 200)
	mesh.expectStatuses(mesh.ana(), "192.0.2.3", "/", 429) // a new session, from a new address
	mesh.expectStatuses(nil, "192.0.2.3", "/", 200, 200)
}

func TestDeniedRequestsDoNotCountTowardRateLimit(t *testing.T) {
	t.Parallel()
	mesh := newTestMesh(t, options{routes: rateYAML, trusted: "127.0.0.0/8"})
	for cookie, refused := range map[*http.Cookie]int{mesh.ana(): 403, nil: 401} {
		mesh.expectStatuses(cookie, "192.0.2.1", "/admin/", refused, refused, refused)
		mesh.expectStatuses(cookie, "192.0.2.1", "/", 200, 200, 429)
		mesh.expectStatuses(cookie, "192.0.2.1", "/admin/", refused)
	}
}

func TestRateLimitCountsSurviveConfigurationChange(t *testing.T) {
	t.Parallel()
	mesh := newTestMesh(t, options{routes: rateYAML})
	ana := mesh.ana()
	mesh.expectStatuses(ana, "", "/", 200, 200)

	mesh.apply(settingsYAML + routesYAML + rateYAML + "title: Another\n")
	mesh.expectStatuses(ana, "", "/", 429)

	mesh.apply(settingsYAML + strings.Replace(rateYAML, "2/h", "3/h", 1))
	mesh.expectStatuses(ana, "", "/", 200, 429)

	mesh.apply(settingsYAML + strings.Replace(rateYAML, "rate: 2/h", "", 1))
	mesh.expectStatuses(ana, "", "/", 200)
}

func TestFirstRateLimitedRequestIsAuditedAndLaterOnesOnlyCounted(t *testing.T) {
	t.Parallel()
	for _, subject := range []string{"okta/00u1", ""} {
		mesh := newTestMesh(t, options{routes: rateYAML})
		var cookie *http.Cookie
		if subject != "" {
			cookie = mesh.ana()
		}

		mesh.expectStatuses(cookie, "", "/", 200, 200)
		mesh.expectStatuses(cookie, "", "/", slices.Repeat([]int{429}, 20)...)

		records := slices.DeleteFunc(mesh.awaitRecords(audit.KindDecision, 2), func(r audit.Record) bool {
			return r.Decision == audit.Allow
		})
		mesh.refused.mu.Lock()
		for _, r := range mesh.refused.records {
			if r.DecisionID.IsZero() { // records that refer to a decision are only logged
				records = append(records, r)
			}
		}
		mesh.refused.mu.Unlock()

		if len(records) != 1 || records[0].Actor.Subject != subject ||
			!strings.Contains(records[0].Reason, "rate limit of 2/h") {
			t.Errorf("subject %q: refusal records = %+v, want one for that subject that names the rate limit of 2/h",
				subject, records)
		}
		counted := mesh.refused.list()
		if !slices.Equal(counted, slices.Repeat([]string{"127.0.0.1 limited rate_limited"}, 19)) {
			t.Errorf("subject %q: counted refusals = %q, want 19 of rate_limited", subject, counted)
		}
	}
}

func TestRateLimitResponseSaysWhenToRetry(t *testing.T) {
	t.Parallel()
	mesh := newTestMesh(t, options{routes: rateYAML})
	ana := mesh.ana()
	mesh.expectStatuses(ana, "", "/", 200, 200)

	res := mesh.asBrowser(http.MethodGet, "limited.example.com", "Accept: text/html", ana)
	for _, text := range []string{"Too many requests", "allows 2 requests per hour. Try again in ",
		`<a class="button" href="">Try again</a>`} {
		if res.StatusCode != http.StatusTooManyRequests || !strings.Contains(res.body, text) {
			t.Errorf("response = %s, want a 429 page with %q:\n%s", res.Status, text, res.body)
		}
	}

	script := mesh.request(http.MethodGet, "limited.example.com", "/", ana)
	script.Header.Set("Origin", "https://shop.example.com")
	if h := mesh.do(script).Header; h.Get("Access-Control-Expose-Headers") != "Retry-After" {
		t.Errorf("cross-origin response headers = %v, want Retry-After exposed to scripts", h)
	}
}

// Only opening a connection counts toward the rate limit. The account check, the other region's decision
// and later rechecks do not.
func TestOpenConnectionIsUnaffectedByRateLimit(t *testing.T) {
	t.Parallel()
	mesh := newGatewayMesh(t, lineGateway, "us")
	mesh.apply(mesh.yaml(gatewayYAML + "rate: 2/h\n"))

	first := mesh.logIn(mesh.ana(), "reader")
	readTunnel(t, first, "welcome\n")

	mesh.apply(mesh.yaml(gatewayYAML + "rate: 2/h\ntitle: Another\n"))
	second := mesh.logIn(mesh.ana(), "reader")
	readTunnel(t, second, "welcome\n")

	mesh.apply(mesh.yaml(gatewayYAML + "rate: 1/h\n"))
	_, res, err := mesh.dial("db.example.com", mesh.port, mesh.ana(), tunnel.HeaderGateways, "postgres")
	if err == nil || res == nil || res.StatusCode != http.StatusTooManyRequests {
		t.Fatalf("third connection: got error %v, want a refusal with status 429", err)
	}

	for _, ws := range []*websocket.Conn{first, second} {
		if err := ws.Write(t.Context(), websocket.MessageBinary, []byte("still here")); err != nil {
			t.Fatal(err)
		}
		if data, end := readTunnel(t, ws, "still here"); end != "" {
			t.Errorf("an open connection ended with %q after the data %s, want it to stay open", end, data)
		}
	}
}
