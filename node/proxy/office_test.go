package proxy_test

import (
	"net/http"
	"strings"
	"testing"
)

const officeAgent = "Mozilla/4.0 (compatible; MSIE 7.0; Windows NT 10.0; Trident/7.0; ms-office; MSOffice 16)"

func TestMicrosoftOfficeLinkCheckGets200WithoutSession(t *testing.T) {
	t.Parallel()
	mesh := newTestMesh(t, options{})

	const billing = "billing.example.com"
	for name, tc := range map[string]struct {
		method, host string
		header       map[string]string
		want         int
	}{
		"GET":               {"GET", billing, nil, http.StatusOK},
		"HEAD":              {"HEAD", billing, nil, http.StatusOK},
		"accepting HTML":    {"GET", billing, map[string]string{"Accept": "text/html"}, http.StatusOK},
		"POST":              {"POST", billing, nil, http.StatusUnauthorized},
		"an API route":      {"GET", "api.example.com", nil, http.StatusUnauthorized},
		"a script":          {"GET", billing, map[string]string{"User-Agent": "curl/8"}, http.StatusUnauthorized},
		"with a credential": {"GET", billing, map[string]string{"Authorization": "Basic"}, http.StatusUnauthorized},
		"an embedded browser": {"GET", billing,
			map[string]string{"Accept": browser, "Sec-Fetch-Mode": "navigate"}, http.StatusFound},
	} {
		t.Run(name, func(t *testing.T) {
			r := mesh.request(tc.method, tc.host, "/report", nil)
			r.Header = http.Header{"Accept": {"*/*"}, "User-Agent": {officeAgent}}
			for name, value := range tc.header {
				r.Header.Set(name, value)
			}

			res := mesh.do(r)
			if res.StatusCode != tc.want {
				t.Fatalf("status = %d, want %d", res.StatusCode, tc.want)
			}
			if tc.want == http.StatusOK && (res.code() != "unauthenticated" ||
				!strings.Contains(res.Header.Get("Cache-Control"), "no-store")) {
				t.Errorf("headers = %v, want the mesh's own, uncacheable page", res.Header)
			}
		})
	}
}

// An ingress would take a 200 as permission to forward the request.
func TestForwardAuthReturns401ToMicrosoftOfficeLinkCheck(t *testing.T) {
	t.Parallel()
	mesh := newTestMesh(t, options{routes: askRoutes, ingresses: "127.0.0.0/8", http2: true})
	const billing = "billing.example.com"
	office := map[string]string{"Accept": "*/*", "User-Agent": officeAgent}

	for ingress, got := range map[string]int{
		"nginx": mesh.forwardAuth(byURL("GET", billing, "/"), nil, office).StatusCode,
		"Caddy": mesh.forwardAuth(byParts("GET", billing, "/"), nil, office).StatusCode,
		"Envoy": envoyStatus(mesh.envoyAuthCheck("GET", billing, "/", false, "accept: */*", "user-agent: "+officeAgent)),
	} {
		if got != http.StatusUnauthorized {
			t.Errorf("%s: status = %d, want 401", ingress, got)
		}
	}
}
