package proxy_test

import (
	"net/http"
	"slices"
	"testing"
)

// pathHeaders lists headers that make some application servers serve a different path than the one in the
// request line.
var pathHeaders = []string{
	"SCRIPT_NAME", "script_name", "Script-Name", "Script.Name", "PATH_INFO", "Path-Info", "X-Script-Name",
	"X-Forwarded-Script-Name", "X-Vhm-Root", "X_VHM_HOST", "X-Traversal-Path", "Request-Base", "X-Request-Base",
	"REQUEST_URI", "X-Request-Uri", "X-Path-Info", "X-Ingress-Path",
}

func TestClientSuppliedPathHeadersAreStripped(t *testing.T) {
	t.Parallel()
	for name, mesh := range map[string]*testMesh{
		"local upstream": newTestMesh(t, options{}),
		"another region": newFarMesh(t, options{routes: farRoutesYAML}, "us").testMesh,
	} {
		r := mesh.request(http.MethodGet, "billing.example.com", "/static/reports/", mesh.ana())
		for _, header := range pathHeaders {
			r.Header[header] = []string{"/static"}
		}
		r.Header["Api_key"] = []string{"kept"}

		got := mesh.do(r).echo(t).Headers
		for header, values := range got {
			if slices.Contains(values, "/static") {
				t.Errorf("%s: the application received the client's header %s, want it removed", name, header)
			}
		}
		if got.Get("Api_key") != "kept" {
			t.Errorf("%s: the application did not receive an ordinary header with an underscore", name)
		}
	}
}

func TestForwardAuthClearsPathHeaders(t *testing.T) {
	t.Parallel()
	mesh := newTestMesh(t, options{routes: askRoutes, ingresses: "127.0.0.0/8"})

	for _, header := range pathHeaders {
		res := mesh.forwardAuth(byParts("GET", "open.example.com", "/static/reports/"), nil,
			map[string]string{header: "/static"})

		if got := res.Header.Values(header); !slices.Equal(got, []string{""}) {
			t.Errorf("%s in the response = %q, want an empty value", header, got)
		}
	}
}

func TestRouteCanSetPathHeaders(t *testing.T) {
	t.Parallel()
	const route = `---
kind: Route
name: site
hosts: [site.example.com]
upstreams: [{url: http://APP}]
identity_providers: [okta]
allow: [{anyone: true}]
request_headers: {Script-Name: /site, X-Vhm-Root: /site}
`
	mesh := newTestMesh(t, options{routes: route})
	r := mesh.request(http.MethodGet, "site.example.com", "/", nil)
	r.Header.Set("X-Vhm-Root", "/admin")

	got := mesh.do(r).echo(t).Headers
	for _, header := range []string{"Script-Name", "X-Vhm-Root"} {
		if !slices.Equal(got[header], []string{"/site"}) {
			t.Errorf("%s = %q, want the route's value", header, got[header])
		}
	}
}
