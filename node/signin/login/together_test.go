package login_test

import (
	"net/http"
	"net/url"
	"slices"
	"strings"
	"testing"
)

const togetherPath = "/.iapmesh/sign_in/together"

// enableSignInTogether moves billing and wiki to the given domain and lists both in sign_in_together. It
// returns the configuration.
func (mesh *testMesh) enableSignInTogether(domain string) string {
	mesh.t.Helper()
	mesh.oneDomain()
	yaml := strings.NewReplacer(
		"sign_in_host: auth.localhost", "sign_in_host: auth.mesh.localhost\nsign_in_return_hosts: [auth.shop.localhost]\n"+
			"sign_in_together: [[billing."+domain+".localhost, wiki."+domain+".localhost]]",
		"billing.localhost", "billing."+domain+".localhost",
		"wiki.localhost", "wiki."+domain+".localhost").Replace(mesh.yaml())
	mesh.apply(yaml)
	return yaml
}

// fetch requests address without following redirects, like a script's API call.
func (u *user) fetch(address string) *http.Response {
	u.onRedirect = func(*url.URL) error { return http.ErrUseLastResponse }
	defer u.followRedirects()
	return u.get(address)
}

func TestSignInTogetherCreatesSessionsOnAllListedHosts(t *testing.T) {
	t.Parallel()
	for domain, back := range map[string][]string{
		"mesh": {"billing.mesh" + handoffPath, "wiki.mesh" + togetherPath, "auth.mesh/.iapmesh/sign_in",
			"wiki.mesh" + handoffPath, "billing.mesh/x"},
		"shop": {"billing.shop" + handoffPath, "wiki.shop" + togetherPath, "auth.mesh/.iapmesh/sign_in",
			"auth.shop" + handoffPath, "wiki.shop" + handoffPath, "billing.shop/x"},
	} {
		t.Run(domain, func(t *testing.T) {
			t.Parallel()
			mesh := newTestMesh(t)
			mesh.enableSignInTogether(domain)
			u := mesh.user()

			g := mesh.expectSignedIn(u.signIn(mesh.url("eu", "billing."+domain, "/x?y=a%26b"), ana))
			if g.URI != "/x?y=a%26b" {
				t.Errorf("the sign-in ended at %s, want /x?y=a%%26b", g.URI)
			}
			if got := u.hostsAndPaths(len(back)); !slices.Equal(got, back) {
				t.Errorf("last redirects of the sign-in = %q, want %q", got, back)
			}
			if api := mesh.expectSignedIn(u.fetch(mesh.url("eu", "wiki."+domain, "/"))); api.Session != g.Session {
				t.Errorf("identity at wiki = %+v, want the same session as at billing", api)
			}

			mesh.expectPage(u.signOut("wiki."+domain), http.StatusOK, "ended in every region")
			for _, host := range []string{"billing.", "wiki."} {
				if page := u.fetch(mesh.url("eu", host+domain, "/")); page.StatusCode != http.StatusFound {
					t.Errorf("status of %s after the sign-out = %d, want 302", host, page.StatusCode)
				}
			}
		})
	}
}

func TestSignInTogetherSkipsHostWithAnotherProvider(t *testing.T) {
	t.Parallel()
	mesh := newTestMesh(t)
	mesh.apply(strings.Replace(mesh.enableSignInTogether("mesh"), "identity_providers: [dev]", "identity_providers: [other]", 1))

	u := mesh.user()
	page, err := u.submit(u.get(mesh.providerLink(u.get(mesh.url("eu", "wiki.mesh", "/x")), "dev")), ana)
	if err != nil {
		t.Fatal(err)
	}

	if g := mesh.expectSignedIn(page); g.URI != "/x" || g.Email != ana {
		t.Errorf("identity = %+v, want ana at /x", g)
	}
	if u.hasSessionCookie("billing.mesh") {
		t.Error("billing got a session from a provider that it does not accept, want none")
	}
}

func TestSignInTogetherPreservesLongReturnURL(t *testing.T) {
	t.Parallel()
	mesh := newTestMesh(t)
	mesh.enableSignInTogether("mesh")
	long := "/x?y=" + strings.Repeat("%2F", 500)
	if g := mesh.expectSignedIn(mesh.user().signIn(mesh.url("eu", "billing.mesh", long), ana)); g.URI != long {
		t.Errorf("the sign-in ended at %s, want the original long URI", g.URI)
	}
}

func TestSignInTogetherRedirectsOnlyToListedHosts(t *testing.T) {
	t.Parallel()
	mesh := newTestMesh(t)
	mesh.enableSignInTogether("mesh")
	billing := mesh.url("eu", "billing.mesh", "/")

	for name, address := range map[string]string{
		"no address":                  mesh.url("eu", "wiki.mesh", togetherPath),
		"a stranger":                  mesh.url("eu", "wiki.mesh", togetherPath+"?rd=https://e.example/"),
		"a stranger after a host":     mesh.url("eu", "wiki.mesh", togetherPath+"?rd=https://billing.mesh.localhost@e.example/"),
		"a stranger without a scheme": mesh.url("eu", "wiki.mesh", togetherPath+"?rd=//e.example/"),
		"a script":                    mesh.url("eu", "wiki.mesh", togetherPath+"?rd=javascript:x"),
		"the host itself":             mesh.url("eu", "wiki.mesh", togetherPath+"?rd=/"),
		"a host of no list":           mesh.url("eu", "wiki.mesh", togetherPath+"?rd=https://wiki.docs.localhost/"),
		"the sign-in host":            mesh.url("eu", "wiki.mesh", togetherPath+"?rd=https://auth.mesh.localhost/"),
		"at a host of no list":        mesh.url("eu", "wiki.docs", togetherPath+"?rd="+billing),
		"at the sign-in host":         mesh.url("eu", "auth.mesh", togetherPath+"?rd="+billing),
		"at a return host":            mesh.url("eu", "auth.shop", togetherPath+"?rd="+billing),
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			mesh.expectPage(mesh.user().fetch(address), http.StatusBadRequest, "This link is not valid")
		})
	}

	t.Run("a link of somebody else", func(t *testing.T) {
		t.Parallel()
		u := mesh.user()
		if g := mesh.expectSignedIn(u.signIn(mesh.url("eu", "wiki.mesh", togetherPath+"?rd="+billing), ana)); g.URI != "/" ||
			!u.hasSessionCookie("wiki.mesh") {
			t.Errorf("identity after following a valid link = %+v, want to end at /, with a session on wiki.mesh too", g)
		}
	})
}
