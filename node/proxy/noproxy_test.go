package proxy_test

import (
	"net/http"
	"strings"
	"testing"

	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node/proxy/upstream"
)

func TestRegionWithoutProxyIsNeverDialedDirectly(t *testing.T) {
	t.Parallel()
	const routes = ordersYAML + `upstreams: [{url: http://APP, region: us-east}]
health: /health
---
kind: Route
name: both
hosts: [both.example.com]
upstreams: [{url: 'http://127.0.0.1:1', region: us-east}, {url: 'http://APP/', region: ap-south}]
allow: [{anyone: true}]
---
kind: Route
name: cache
hosts: [cache.example.com]
upstreams: [{url: 'tcp://127.0.0.1:2', region: us-east}]
identity_providers: [okta]
allow: [{groups: [okta/staff]}]
`

	for name, nodes := range map[string][]string{"none has joined": {"ap"}, "the last has left": {"ap", "us"}} {
		mesh := newFarMesh(t, options{routes: routes}, nodes...)
		mesh.near.Targets() // makes the proxy build its plan before the change
		mesh.commit(func(c *keyring.Contents) {
			if old := c.Nodes["us"]; old != nil {
				left := *old
				left.State = keyring.NodeLeft
				c.Nodes["us"] = &left
			}
		})

		if res := mesh.get("orders.example.com", "/", nil); res.StatusCode != http.StatusBadGateway {
			t.Errorf("%s: status = %s, want 502", name, res.Status)
		}
		if got := mesh.get("both.example.com", "/", nil).echo(t).ServedBy; got != "ap-south" {
			t.Errorf("%s: a route with another upstream is served by %q, want ap-south", name, got)
		}

		for _, target := range mesh.near.Targets() { // health checks and doctor use these targets
			if !strings.HasPrefix(target.Config.URL, upstream.NodeURL) {
				t.Errorf("%s: the proxy checks %s directly, want only node targets", name, target.Config.URL)
			}
		}
	}
}
