package proxy_test

import (
	"net/http"
	"testing"

	"github.com/iapmesh/iapmesh/node/proxy"
)

// Sign-in uses ClientIP, so that it records and checks the same address as proxied requests do.
func TestClientIPUsesForwardedForOnlyFromTrustedProxies(t *testing.T) {
	t.Parallel()
	mesh := newTestMesh(t, options{trusted: "10.0.0.0/8"})

	for name, tc := range map[string]struct{ peer, chain, want string }{
		"a stranger":      {"192.0.2.7:1234", "203.0.113.9", "192.0.2.7"},
		"a trusted proxy": {"10.1.2.3:1234", "203.0.113.9, 10.9.9.9", "203.0.113.9"},
		"in IPv6 clothes": {"[::ffff:10.1.2.3]:1234", "::ffff:203.0.113.9", "203.0.113.9"},
		"with a port":     {"10.1.2.3:1234", "203.0.113.9:51234, 10.9.9.9:80", "203.0.113.9"},
		"IPv6":            {"10.1.2.3:1234", "2001:db8::7", "2001:db8::7"},
		"IPv6 and port":   {"10.1.2.3:1234", "[2001:db8::7]:51234", "2001:db8::7"},
		"in brackets":     {"10.1.2.3:1234", "[2001:db8::7]", "2001:db8::7"},
		"half a bracket":  {"10.1.2.3:1234", "[2001:db8::7", "10.1.2.3"},
		"no address":      {"@", "203.0.113.9", "invalid IP"},
	} {
		r := &http.Request{RemoteAddr: tc.peer, Header: http.Header{"X-Forwarded-For": {tc.chain}}}
		if got := proxy.ClientIP(r, mesh.views.Load()).String(); got != tc.want {
			t.Errorf("%s: ClientIP = %s, want %s", name, got, tc.want)
		}
		if got := proxy.ClientIP(r, nil).String(); got == "203.0.113.9" {
			t.Errorf("%s: ClientIP without settings returned the X-Forwarded-For address, want the header ignored", name)
		}
	}
}

// A sign-in host serves no application, even if a wildcard route matches it.
func TestSignInHandlerServesEveryPathOfSignInHost(t *testing.T) {
	t.Parallel()
	mesh := newTestMesh(t, options{routes: routesYAML +
		"---\nkind: Route\nname: everything\nhosts: [\"*.example.com\", \"*.example.org\"]\nupstreams: [{url: http://APP}]\nallow: " +
		"[{anyone: true}]\n"})

	for path, want := range map[string]string{"/": "sign-in: /", "/favicon.ico": "sign-in: /favicon.ico",
		"/.iapmesh/callback": "sign-in: /.iapmesh/callback"} {
		for _, host := range []string{"auth.example.com", "auth.example.org"} {
			if res := mesh.get(host, path, mesh.ana()); res.body != want {
				t.Errorf("%s%s: status %d, body %q; want body %q", host, path, res.StatusCode, res.body, want)
			}
		}
	}

	for _, path := range []string{"/a%41", "/%2e/x"} {
		if res := mesh.get("auth.example.com", path, mesh.ana()); res.StatusCode < 400 {
			t.Errorf("%s: status %d (body %s), want 400 or above", path, res.StatusCode, res.body)
		}
	}
}
