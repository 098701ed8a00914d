package proxy_test

import (
	"io"
	"net/http"
	"net/http/httptest"
	"net/http/httputil"
	"net/url"
	"strings"
	"testing"

	"github.com/iapmesh/iapmesh/audit"
	"github.com/iapmesh/iapmesh/node/proxy"
)

func TestForwardingLoopsGet508(t *testing.T) {
	t.Parallel()
	for name, c := range map[string]struct {
		routes       string
		maxDecisions int
	}{
		"to itself":          {publicRoute("a", "MESH", ""), 6},
		"over another route": {publicRoute("a", "MESH", "host: b.example.com") + publicRoute("b", "MESH", "host: a.example.com"), 11},
		"across regions":     {publicRoute("a", "MESH, region: us-east", ""), 12},
		"with a longer path": {publicRoute("a", "MESH", "upstream_path: /more"), 33},
		"over a balancer":    {publicRoute("a", "BALANCER, region: us-east", ""), 12},
		"with a sign-in":     {strings.Replace(publicRoute("a", "MESH", "identity_providers: [okta]"), "anyone", "authenticated", 1), 1},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			mesh := newFarMesh(t, options{}, "us")
			balancer := httptest.NewServer(&httputil.ReverseProxy{Rewrite: func(r *httputil.ProxyRequest) {
				r.Out.URL.Scheme, r.Out.URL.Host = "http", mesh.server.Listener.Addr().String()
				r.Out.Header.Set("Connection", "X-Iapmesh-Hops")
			}})
			defer balancer.Close()
			mesh.apply(settingsYAML + strings.NewReplacer("MESH", mesh.server.URL, "BALANCER", balancer.URL).Replace(c.routes))

			res := mesh.get("a.example.com", "/page?q=1", mesh.ana())

			if res.StatusCode != http.StatusLoopDetected || res.code() != "loop_detected" || !strings.Contains(res.body, "Route a ") {
				t.Errorf("response = %d %s, want 508 \"loop_detected\" that names the route a", res.StatusCode, res.body)
			}
			if got := len(mesh.awaitRecords(audit.KindDecision, 1)); got > c.maxDecisions {
				t.Errorf("the loop produced %d decision records, want at most %d", got, c.maxDecisions)
			}
			if got := warningTexts(mesh.near); !strings.HasPrefix(got, "a: ") || !strings.Contains(got, "forwarding loop") {
				t.Errorf("warnings = %q, want a forwarding loop reported for the route a", got)
			}
		})
	}
}

func TestApplicationCallsThroughMeshDoNotTriggerLoopDetection(t *testing.T) {
	t.Parallel()
	mesh := newTestMesh(t, options{})
	// For the path /a/b/, the application calls /b/ on the route a, and passes on all headers that it
	// received.
	call := &httputil.ReverseProxy{Rewrite: func(p *httputil.ProxyRequest) {
		r := p.Out
		r.Header = p.In.Header.Clone()
		route, rest, _ := strings.Cut(r.URL.Path[1:], "/")
		r.URL, _ = url.Parse(mesh.server.URL + "/" + rest)
		r.Host = route + ".example.com"
	}}
	app := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		if r.URL.Path == "/" {
			io.WriteString(w, r.Header.Get("X-Iapmesh-Hops"))
			return
		}
		call.ServeHTTP(w, r)
	}))
	defer app.Close()
	mesh.apply(settingsYAML + routesYAML + publicRoute("a", app.URL, "") + publicRoute("b", app.URL, ""))

	for path, want := range map[string]int{
		"/b/a/b/": http.StatusOK, strings.Repeat("/a", 20) + "/": http.StatusOK, "/billing/": http.StatusUnauthorized,
	} {
		if res := mesh.get("a.example.com", path, nil); res.StatusCode != want {
			t.Errorf("GET %s = %d %s, want status %v", path, res.StatusCode, res.body, want)
		}
	}

	// A forged X-Iapmesh-Hops header fails only its own request, and raises no warning.
	forged := mesh.request(http.MethodGet, "a.example.com", "/b/", nil)
	forged.Header.Set("X-Iapmesh-Hops", strings.Repeat("00000000,", 31))
	if res := mesh.do(forged); res.StatusCode != http.StatusLoopDetected {
		t.Errorf("response with a forged hops header = %d %s, want 508", res.StatusCode, res.body)
	}
	if got := warningTexts(mesh.proxy); got != "" {
		t.Errorf("warnings = %q, want none", got)
	}
}

func FuzzEarlierHops(f *testing.F) {
	f.Add("1f0c22ab, 9e3d0071,,a<b>c\r\nd")
	f.Add(strings.Repeat("00000000,", 40))
	f.Fuzz(func(t *testing.T, value string) {
		hops := proxy.EarlierHops(value)
		all := strings.Join(hops, "")
		if len(hops) > 32 || len(all) != 8*len(hops) || strings.Trim(all, "0123456789abcdef") != "" {
			t.Errorf("EarlierHops = %q, want at most 32 hops of 8 hex digits each", hops)
		}
	})
}
