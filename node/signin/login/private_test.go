package login_test

import (
	"net/http"
	"slices"
	"testing"

	"golang.org/x/oauth2"

	"github.com/iapmesh/iapmesh/internal/identity"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node/signin/login/internal/web"
	"github.com/iapmesh/iapmesh/node/signin/session"
)

func TestOnlyPrivateProxyExtendsItsOwnTokenWithoutLeader(t *testing.T) {
	t.Parallel()
	mesh := newTestMesh(t)
	mesh.stopClock()
	mesh.commit(func(c *keyring.Contents) {
		n := *c.Nodes["us"]
		n.Private = true
		c.Nodes["us"] = &n
	})

	_, have, err := mesh.regions["us"].minter.Mint(mesh.views.Load(), session.Grant{ID: "S1",
		Host: "billing.localhost", Identity: identity.Identity{Subject: "dev/ana"}})
	if err != nil {
		t.Fatal(err)
	}

	mesh.clock.Add(55 * 60)
	for name, extends := range map[string]bool{"us": true, "eu": false} {
		renewal := mesh.regions[name].login.Renew(mesh.views.Load(), "billing.localhost", mesh.requestWithRenewalCookie(), have)
		if _, _, err := renewal.Wait(t.Context()); (err == nil) != extends {
			t.Errorf("renewal at proxy %s: got error %v, want success = %v", name, err, extends)
		}
	}
}

func TestRevokingPrivateProxyForcesSignInOnItsHosts(t *testing.T) {
	t.Parallel()
	commandLine := commandLinePath(oauth2.S256ChallengeFromVerifier("verifier"))
	for name, tc := range map[string]struct {
		host, path    string
		wantNewSignIn bool
	}{
		"its host":       {"billing", "/.iapmesh/sign_in?rd=/", true},
		"another host":   {"wiki", "/", false},
		"a command line": {"auth", commandLine, true},
	} {
		mesh := newTestMesh(t)
		u := mesh.user()
		mesh.expectSignedIn(u.signIn(mesh.url("eu", "billing", "/"), ana))
		signIns := func() int {
			return len(slices.DeleteFunc(u.hostsAndPaths(len(u.hops)), func(at string) bool { return at != "auth"+callbackPath }))
		}
		before := signIns()

		mesh.commit(func(c *keyring.Contents) {
			c.Nodes["plant"] = &keyring.Node{ID: "plant", Roles: []keyring.Role{keyring.RoleProxy}, Private: true,
				RouteSelector: "billing", State: keyring.NodeRevoked, StateSince: mesh.now()}
		})
		mesh.clock.Add(90)

		page := u.get(mesh.url("eu", tc.host, tc.path))
		anew := signIns() > before || page.Header.Get("X-Iapmesh-Response") == "sign_in_choose"
		if page.StatusCode != http.StatusOK || anew != tc.wantNewSignIn {
			t.Errorf("%s: got %s via %v, want 200 with a new sign-in = %v",
				name, page.Status, u.hostsAndPaths(len(u.hops)), tc.wantNewSignIn)
		}
	}
}

func TestQuarantiningPublicProxyForcesSignInBeforeConsent(t *testing.T) {
	t.Parallel()
	mesh := newTestMesh(t)
	u := mesh.user()
	mesh.expectSignedIn(u.signIn(mesh.url("eu", "billing", "/"), ana))
	signIns := func() int {
		return len(slices.DeleteFunc(u.hostsAndPaths(len(u.hops)), func(at string) bool { return at != "auth"+callbackPath }))
	}
	before := signIns()

	mesh.commit(func(c *keyring.Contents) {
		c.Nodes["edge"] = &keyring.Node{ID: "edge", Roles: []keyring.Role{keyring.RoleProxy},
			State: keyring.NodeQuarantined, StateSince: mesh.now()}
	})
	mesh.clock.Add(90)

	page := u.get(mesh.url("eu", "auth", web.PathSignIn+"?rd="+web.PathConsent+"billing"))
	if signIns() == before && page.Header.Get("X-Iapmesh-Response") != "sign_in_choose" {
		t.Errorf("got %s via %v, want a new sign-in", page.Status, u.hostsAndPaths(len(u.hops)))
	}
}
