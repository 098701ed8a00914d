package proxy_test

import (
	"net/http"
	"slices"
	"strings"
	"testing"
)

// hostsYAML has one route for each form of the host setting. app.Corp.localhost:PORT is another address of
// the test application.
const hostsYAML = `---
kind: Route
name: usual
hosts: [usual.example.com]
upstreams: [{url: http://APP}, {url: http://APP/}]
allow: [{anyone: true}]
---
kind: Route
name: upstream
hosts: [upstream.example.com]
upstreams: [{url: "http://app.Corp.localhost:PORT"}]
host: upstream
allow: [{anyone: true}]
---
kind: Route
name: fixed
hosts: [fixed.example.com]
upstreams: [{url: http://APP}]
host: grafana.corp.example
allow: [{anyone: true}]
`

func TestUpstreamHostHeaderFollowsRouteSetting(t *testing.T) {
	t.Parallel()
	mesh := newTestMesh(t, options{routes: hostsYAML})
	_, port, _ := strings.Cut(mesh.app.Listener.Addr().String(), ":")

	for host, want := range map[string]string{
		"usual.example.com:8443": "usual.example.com:8443", // Jupyter compares it with Origin
		"Usual.example.com.":     "usual.example.com",      // the normalized host that the access decision uses
		"upstream.example.com":   "app.Corp.localhost:" + port,
		"fixed.example.com:8443": "grafana.corp.example",
	} {
		saw := mesh.get(host, "/", nil).echo(t)
		if saw.Host != want || saw.Headers.Get("X-Forwarded-Host") != strings.ToLower(strings.TrimSuffix(host, ".")) {
			t.Errorf("%s: the application saw Host %s and X-Forwarded-Host %s, want Host %s and the normalized request host",
				host, saw.Host, saw.Headers.Get("X-Forwarded-Host"), want)
		}
	}
}

func TestUpstreamAddressesInResponseHeadersAreRewritten(t *testing.T) {
	t.Parallel()
	mesh := newTestMesh(t, options{routes: hostsYAML, app: http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		for _, name := range []string{"Location", "Content-Location", "Set-Cookie"} {
			w.Header()[name] = r.Header["Answer-"+name]
		}
		w.WriteHeader(http.StatusFound)
	})})

	app := mesh.app.Listener.Addr().String()
	_, port, _ := strings.Cut(app, ":")
	answer := func(host, name, value string) []string {
		r := mesh.request(http.MethodGet, host, "/", nil)
		r.Header["Answer-"+name] = []string{value}
		return mesh.do(r).Header[name]
	}

	for _, tc := range []struct{ host, location, want string }{
		{"usual.example.com", "http://APP/d/", "http://usual.example.com/d/"},
		{"usual.example.com:8443", "HTTP://APP/d/?a=b#c", "http://usual.example.com:8443/d/?a=b#c"},
		{"usual.example.com:8443", "http://APP", "http://usual.example.com:8443"},
		// nginx redirects to the port on which it listens.
		{"usual.example.com", "http://usual.example.com:PORT/d/", "http://usual.example.com/d/"},
		{"usual.example.com:8443", "https://Usual.Example.com/d/", "http://usual.example.com:8443/d/"},
		{"usual.example.com:8443", "http://usual.example.com:8443/d/", "http://usual.example.com:8443/d/"},
		{"upstream.example.com", "http://app.corp.localhost:PORT/d/", "http://upstream.example.com/d/"},
		{"fixed.example.com", "https://grafana.corp.example/login", "http://fixed.example.com/login"},
		{"fixed.example.com", "http://grafana.corp.example:PORT/login", "http://fixed.example.com/login"},
		// Rewriting a URL must never make it point to another host.
		{"usual.example.com", "http://APP//evil.example/", "http://usual.example.com//evil.example/"},
		{"usual.example.com", `http://APP\@evil.example/`, `http://usual.example.com\@evil.example/`},
		{"usual.example.com", "/d/", ""}, {"usual.example.com", "d/?next=http://APP/", ""},
		{"usual.example.com", "", ""}, {"upstream.example.com", "http:///d/", ""},
		{"usual.example.com", "http://APP.evil.example/", ""}, {"usual.example.com", "http://APP@evil.example/", ""},
		{"usual.example.com", "http://127.0.0.1:1/d/", ""}, {"usual.example.com", "http://usual.example.com:1/d/", ""},
		{"usual.example.com", "https://okta.example.com/authorize", ""}, {"usual.example.com", "ftp://APP/d/", ""},
	} {
		addresses := strings.NewReplacer("APP", app, "PORT", port)
		sent := addresses.Replace(tc.location)
		want := tc.want
		if want == "" {
			want = sent
		}
		for _, name := range []string{"Location", "Content-Location"} {
			if got := answer(tc.host, name, sent); !slices.Equal(got, []string{want}) {
				t.Errorf("%s: %s %s became %q, want %s", tc.host, name, sent, got, want)
			}
		}
	}

	for _, tc := range []struct{ host, cookie, want string }{
		{"upstream.example.com", "a=b; Domain=app.corp.localhost; Path=/; Secure", "a=b; Path=/; Secure"},
		{"upstream.example.com", "a=b;domain = .corp.localhost", "a=b"},
		{"fixed.example.com", "a=b; Domain=corp.example", "a=b"},
		{"usual.example.com", "a=b; Domain=127.0.0.1", "a=b"},
		{"usual.example.com", "a=b; Domain=example.com; HttpOnly", ""},
		{"usual.example.com", "a=; Domain=old.example; Max-Age=0", ""}, // browsers refuse it
		{"usual.example.com", "domain=127.0.0.1", ""},
	} {
		want := tc.want
		if want == "" {
			want = tc.cookie
		}
		if got := answer(tc.host, "Set-Cookie", tc.cookie); !slices.Equal(got, []string{want}) {
			t.Errorf("%s: the cookie %s became %q, want %s", tc.host, tc.cookie, got, want)
		}
	}
}

// nginx and Apache refuse a WebDAV Destination header whose scheme or host is not their own.
func TestDestinationHeaderIsRewrittenForUpstream(t *testing.T) {
	t.Parallel()
	mesh := newTestMesh(t, options{routes: hostsYAML})

	for _, tc := range []struct{ method, host, to, want string }{
		{"MOVE", "usual.example.com:8443", "https://ana@usual.example.com:8443/b%2Dc%20d?e", "http://usual.example.com:8443/b%2Dc%20d?e"},
		{"COPY", "fixed.example.com", "/b", "http://grafana.corp.example/b"},
		{"COPY", "upstream.example.com", "https://upstream.example.com", "http://app.Corp.localhost:PORT/"},
		{"GET", "usual.example.com", "Paris", "Paris"},
	} {
		r := mesh.request(tc.method, tc.host, "/a", nil)
		r.Header.Set("Destination", tc.to)
		_, port, _ := strings.Cut(mesh.app.Listener.Addr().String(), ":")
		if got := mesh.do(r).echo(t).Headers.Get("Destination"); got != strings.Replace(tc.want, "PORT", port, 1) {
			t.Errorf("%s to %s: the application saw Destination %s, want %s", tc.method, tc.to, got, tc.want)
		}
	}
}
