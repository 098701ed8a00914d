package proxy_test

import (
	"net/http"
	"strings"
	"testing"
)

func TestAssertionHeadersAreStrippedOnlyForTheirApplication(t *testing.T) {
	t.Parallel()
	var routes strings.Builder
	for _, fields := range []string{
		`name: shop, hosts: [shop.example.com], upstreams: [{url: "http://127.0.0.1:1"}],
  assertion: {headers: [Authorization], claim_headers: {X-Claim: email}}`,
		`name: app, hosts: [app.example.com], upstreams: [{url: "http://APP"}], assertion: {headers: [X-App]}`,
		`name: near, hosts: [near.example.com], upstreams: [{url: "http://APP/"}]`,
		`name: far, hosts: [far.example.com], upstreams: [{url: "http://APP", region: us-east}]`,
		`name: wiki-admin, hosts: [wiki.example.com], path: /admin, assertion: {headers: [X-Wiki]}`,
		`name: wiki, hosts: [wiki.example.com]`,
		`name: logs, hosts: [logs.example.com]`,
	} {
		routes.WriteString("---\n{kind: Route, allow: [{anyone: true}], " + fields + "}\n")
	}
	mesh := newFarMesh(t, options{routes: routes.String(), ingresses: "127.0.0.0/8"}, "us")
	sent := map[string]string{"Authorization": "Basic YTpi", "X-Claim": "a", "X-App": "b", "X_app": "c", "X-Wiki": "d"}

	for _, host := range []string{"app", "near", "far"} {
		r := mesh.request(http.MethodGet, host+".example.com", "/", nil)
		for name, value := range sent {
			r.Header.Set(name, value)
		}

		got := mesh.do(r).echo(t).Headers
		for name := range sent {
			if want := name == "Authorization" || name == "X-Wiki"; (got.Get(name) != "") != want {
				t.Errorf("%s: %s = %q, want forwarded: %t", host, name, got.Get(name), want)
			}
		}
	}

	for _, host := range []string{"wiki", "logs"} {
		got := mesh.forwardAuth(byParts(http.MethodGet, host+".example.com", "/"), nil, sent).Header
		for name := range sent {
			removed := len(got[name]) > 0 && got.Get(name) == ""
			if want := name == "X-Claim" || name == "X-Wiki" && host == "wiki"; removed != want {
				t.Errorf("%s: the forward-auth response clears %s = %t, want %t", host, name, removed, want)
			}
		}
	}
}
