package proxy_test

import (
	"encoding/base64"
	"encoding/json"
	"net/http"
	"slices"
	"strings"
	"testing"

	"github.com/iapmesh/iapmesh/client"
	"github.com/iapmesh/iapmesh/internal/identity"
	"github.com/iapmesh/iapmesh/node/signin/session"
	"github.com/iapmesh/iapmesh/testkit/must"
)

// usernameRoutes starts with a field that extends the identity provider at the end of settingsYAML. The
// routes share an audience, so they would share cached assertions if the cache ignored their settings.
const usernameRoutes = `username: {claim: login}
---
kind: Route
name: git
hosts: [git.example.com]
upstreams: [{url: http://APP}]
identity_providers: [okta]
allow: [{groups: [okta/eng]}]
assertion:
  audience: shared
  groups: all
  bare_groups: true
  claim_headers: {Remote-User: username, Remote-Groups: groups}
---
kind: Route
name: plain
hosts: [plain.example.com]
upstreams: [{url: http://APP}]
identity_providers: [okta]
allow: [{authenticated: true}]
assertion: {audience: shared, groups: all}
`

// signInWithLogin returns the cookie of a user whose claim "login" has the given value, if it is not empty.
func (mesh *testMesh) signInWithLogin(login string, groups ...string) *http.Cookie {
	who := identity.Identity{Subject: "okta/00u1", Email: "ana@example.com", Groups: groups, AuthTime: mesh.now}
	if login != "" {
		who.Claims = map[string]string{"login": login}
	}

	token, _, err := session.NewMinter(mesh.keys, nil).Mint(mesh.views.Load(), session.Grant{Identity: who})
	if err != nil {
		mesh.t.Fatal(err)
	}
	return &http.Cookie{Name: session.CookieName, Value: token}
}

func assertedIdentity(t *testing.T, h http.Header) (who client.Identity) {
	t.Helper()
	payload := must.Get(base64.RawURLEncoding.DecodeString(strings.Split(h.Get(client.AssertionHeader), ".")[1]))
	if err := json.Unmarshal(payload, &who); err != nil {
		t.Fatal(err)
	}
	return who
}

func TestApplicationReceivesUsernameAndBareGroups(t *testing.T) {
	t.Parallel()
	mesh := newTestMesh(t, options{routes: usernameRoutes, ingresses: "127.0.0.0/8"})
	cookie := mesh.signInWithLogin("Ana", "okta/eng", "okta/temporary/oncall")

	forged := mesh.request(http.MethodGet, "git.example.com", "/", cookie)
	forged.Header.Set("Remote-User", "bob")
	for name, h := range map[string]http.Header{
		"proxied":                mesh.do(forged).echo(t).Headers,
		"forward authentication": mesh.forwardAuth(byURL("GET", "git.example.com", "/"), cookie, nil).Header,
	} {
		if !slices.Equal(h["Remote-User"], []string{"Ana"}) || h.Get("Remote-Groups") != "eng" {
			t.Errorf("%s: headers = %v, want the user Ana in the group eng", name, h)
		}
		if who := assertedIdentity(t, h); who.Username != "Ana" || !slices.Equal(who.Groups, []string{"eng"}) {
			t.Errorf("%s: assertion = %+v, want the user Ana in the group eng", name, who)
		}
	}

	who := assertedIdentity(t, mesh.get("plain.example.com", "/", cookie).echo(t).Headers)
	if who.Username != "" || !slices.Contains(who.Groups, "okta/eng") {
		t.Errorf("route without the settings: assertion = %+v, want no username and prefixed groups", who)
	}
}

func TestUserWithoutUsernameIsRefused(t *testing.T) {
	t.Parallel()
	for login, why := range map[string]string{"": "no claim login", "root": "reserved for a system account"} {
		mesh := newTestMesh(t, options{routes: usernameRoutes, ingresses: "127.0.0.0/8"})
		cookie := mesh.signInWithLogin(login, "okta/eng")

		r := mesh.request(http.MethodGet, "git.example.com", "/", cookie)
		r.Header.Set("Accept", browser)
		res := mesh.do(r)
		if res.StatusCode != http.StatusForbidden || res.code() != "no_username" ||
			!strings.Contains(res.body, why) || !strings.Contains(res.body, "sign_in?account=other") {
			t.Errorf("login %q: got %s, want 403 with %q and a new sign-in:\n%s", login, res.Status, why, res.body)
		}
		if d := mesh.awaitRecords("decision", 1)[0]; d.Decision != "deny" || !strings.Contains(d.Reason, why) {
			t.Errorf("login %q: record = %+v, want a denial with %q", login, d, why)
		}

		if res := mesh.forwardAuth(byURL("GET", "git.example.com", "/"), cookie, nil); res.StatusCode != http.StatusForbidden {
			t.Errorf("login %q: forward authentication = %s, want 403", login, res.Status)
		}
		if res := mesh.get("plain.example.com", "/", cookie); res.StatusCode != http.StatusOK {
			t.Errorf("login %q: route without a username = %s, want 200", login, res.Status)
		}
		if res := mesh.get("git.example.com", "/", mesh.signInWithLogin(login)); res.code() != "denied" {
			t.Errorf("login %q: a user whom no rule allows got %q, want denied", login, res.code())
		}
	}
}
