package session_test

import (
	"testing"

	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node/signin/session"
)

func TestPrivateProxySignsOnlyForItsOwnHostsAndRoutes(t *testing.T) {
	t.Parallel()
	m := newMesh(t)
	m.apply(settingsYAML + routesYAML + `---
kind: Route
name: rest
hosts: ["*.example.com"]
upstreams: [{url: http://10.0.0.7:8080}]
identity_providers: [okta]
`)
	m.join("plant", "billing,rest")
	m.editNode("plant", func(n *keyring.Node) { n.Private = true })

	for host, own := range map[string]bool{"billing.example.com": true, "any.example.com": true,
		"payroll.example.com": false, "auth.example.com": false, "other.test": false, "": false} {
		token, _, err := m.minter("plant").Mint(m.view, session.Grant{Identity: ana(), Host: host})
		if err != nil {
			t.Fatal(err)
		}

		v := m.verifier()
		if _, err := v.Identify(m.view, token); (err == nil) != own {
			t.Errorf("token for host %q: Identify returned error %v, want accepted: %v", host, err, own)
		}
		if _, err := v.Verify(m.view, m.route("billing"), token); (err == nil) != own {
			t.Errorf("token for host %q: Verify on the proxy's own route returned error %v, want accepted: %v", host, err, own)
		}
		if _, err := v.Verify(m.view, m.route("payroll"), token); err == nil {
			t.Errorf("token for host %q: Verify on another route succeeded, want an error", host)
		}
	}
}
