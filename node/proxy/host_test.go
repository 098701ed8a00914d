package proxy_test

import (
	"net/http"
	"testing"

	"github.com/iapmesh/iapmesh/internal/identity"
	"github.com/iapmesh/iapmesh/node/signin/session"
)

// An attacker who obtains one host's cookie, such as a node that serves only that host, must not gain
// access to other hosts.
func TestSessionIsValidOnlyForItsHost(t *testing.T) {
	t.Parallel()
	mesh := newTestMesh(t, options{})
	who := identity.Identity{Subject: "okta/00u1", Groups: []string{"okta/finance"}, AuthTime: mesh.now}
	token, _, err := session.NewMinter(mesh.keys, nil).Mint(mesh.views.Load(),
		session.Grant{Identity: who, Host: "billing.example.com"})
	if err != nil {
		t.Fatal(err)
	}
	cookie := &http.Cookie{Name: session.CookieName, Value: token}

	for host, want := range map[string]int{
		"billing.example.com": http.StatusOK, "BILLING.example.com.:8443": http.StatusOK,
		"x.apps.example.com": http.StatusUnauthorized, "api.example.com": http.StatusUnauthorized,
	} {
		if res := mesh.get(host, "/", cookie); res.StatusCode != want {
			t.Errorf("GET / at %s: status = %d, want %d", host, res.StatusCode, want)
		}
		if res := mesh.get(host, "/.iapmesh/user", cookie); res.StatusCode != want {
			t.Errorf("GET /.iapmesh/user at %s: status = %d, want %d", host, res.StatusCode, want)
		}
	}
}
