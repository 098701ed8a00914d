package login_test

import (
	"net/http"
	"slices"
	"strings"
	"testing"

	"github.com/iapmesh/iapmesh/node/signin/session"
)

// manyDomains moves the applications to domains of their own, each with a return host: billing.shop and
// wiki.docs. The route for wiki.docs uses a wildcard that also matches its return host.
func (mesh *testMesh) manyDomains() {
	mesh.t.Helper()
	mesh.oneDomain()
	mesh.apply(strings.NewReplacer(
		"sign_in_host: auth.localhost",
		"sign_in_host: auth.mesh.localhost\nsign_in_return_hosts: [auth.shop.localhost, auth.docs.localhost]",
		"billing.localhost", "billing.shop.localhost").Replace(mesh.yaml()))
}

func TestSignInReturnsThroughDomainReturnHost(t *testing.T) {
	t.Parallel()
	mesh := newTestMesh(t)
	mesh.manyDomains()
	u := mesh.user()
	if g := mesh.expectSignedIn(u.signIn(mesh.url("eu", "billing.shop", "/x?y=z"), ana)); g.URI != "/x?y=z" || g.Email != ana {
		t.Errorf("identity = %+v, want ana at /x?y=z", g)
	}

	want := []string{"auth.mesh" + callbackPath, "auth.shop" + handoffPath, "billing.shop" + handoffPath,
		"billing.shop/x"}
	if got := u.hostsAndPaths(len(want)); !slices.Equal(got, want) {
		t.Errorf("last redirects of the sign-in = %q, want %q", got, want)
	}

	if u.hasSessionCookie("auth.shop") {
		t.Error("the return host has a session cookie, want none, because sign-out would have to remove it")
	}
	for _, c := range u.Client.Jar.Cookies(mesh.address("billing.shop", handoffPath)) {
		if strings.HasPrefix(c.Name, "__Secure-") {
			t.Errorf("the domain cookie %s remains after the sign-in, want it deleted", c.Name)
		}
	}

	before := len(u.hops)
	mesh.expectSignedIn(u.get(mesh.url("us", "wiki.docs", "/")))
	for _, hop := range u.hops[before:] {
		if !strings.Contains(hop, ".localhost") {
			t.Errorf("signing in to a second domain was redirected to %q, want no visit to the identity provider", hop)
		}
	}

	mesh.expectPage(u.signOut("wiki.docs"), http.StatusOK, "ended in every region")
	mesh.idps["dev"].EndSessions()
	for _, host := range []string{"billing.shop", "wiki.docs"} {
		if page := u.get(mesh.url("eu", host, "/")); strings.Contains(page.Request.URL.Host, host) {
			t.Errorf("%s: still signed in after the sign-out", host)
		}
	}
}

// Each case tampers with the URL that delivers a ticket to the return host, or opens it on another host.
func TestReturnHostRejectsTamperedTicketURL(t *testing.T) {
	t.Parallel()
	part := func(address, name string) string {
		_, value, _ := strings.Cut(address, name+"=")
		value, _, _ = strings.Cut(value, "&")
		return value
	}

	for name, spoil := range map[string]func(t *testing.T, mesh *testMesh, u *user, own, wiki string) string{
		"no cookie for the domain": func(t *testing.T, _ *testMesh, _ *user, own, _ string) string {
			return withParam(t, own, "binding", "")
		},
		"a changed cookie": func(t *testing.T, _ *testMesh, _ *user, own, _ string) string {
			return withParam(t, own, "binding", flip(part(own, "binding"), 30))
		},
		"the cookie of another domain": func(t *testing.T, _ *testMesh, _ *user, own, wiki string) string {
			return withParam(t, own, "binding", part(wiki, "binding"))
		},
		"the ticket of another host": func(t *testing.T, _ *testMesh, _ *user, own, wiki string) string {
			return withParam(t, own, "ticket", part(wiki, "ticket"))
		},
		"the ticket of another browser": func(t *testing.T, mesh *testMesh, _ *user, own, _ string) string {
			return withParam(t, own, "ticket", part(mesh.user().ticketURL(mesh.url("eu", "billing.shop", "/"), mallory), "ticket"))
		},
		"at another return host": func(_ *testing.T, _ *testMesh, _ *user, own, _ string) string {
			return strings.Replace(own, "auth.shop", "auth.docs", 1)
		},
		"at the sign-in host": func(_ *testing.T, _ *testMesh, _ *user, own, _ string) string {
			return strings.Replace(own, "auth.shop", "auth.mesh", 1)
		},
		"at the application": func(_ *testing.T, _ *testMesh, _ *user, own, _ string) string {
			return strings.Replace(own, "auth.shop", "billing.shop", 1)
		},
		"the whole address of somebody else, who wants the user to work in their account": func(
			_ *testing.T, mesh *testMesh, _ *user, _, _ string,
		) string {
			return mesh.user().ticketURL(mesh.url("eu", "billing.shop", "/"), mallory)
		},
		"the application has moved": func(_ *testing.T, mesh *testMesh, _ *user, own, _ string) string {
			mesh.apply(strings.Replace(mesh.yaml(), "sign_in_host: auth.localhost",
				"sign_in_host: auth.mesh.localhost\nsign_in_return_hosts: [auth.shop.localhost]", 1))
			return own
		},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			mesh := newTestMesh(t)
			mesh.manyDomains()
			u := mesh.user()
			own := u.ticketURL(mesh.url("eu", "billing.shop", "/"), ana)
			if !strings.HasPrefix(own, mesh.url("eu", "auth.shop", handoffPath)) {
				t.Fatalf("ticket URL = %s, want the hand-off endpoint of the return host auth.shop", own)
			}

			page := u.get(spoil(t, mesh, u, own, u.ticketURL(mesh.url("eu", "wiki.docs", "/"), ana)))
			mesh.expectPage(page, http.StatusBadRequest, "cannot be completed")
			if page.Request.URL.Query().Has("ticket") || page.Request.URL.Query().Has("binding") {
				t.Errorf("the error page is served at %s, want a URL without ticket or binding", page.Request.URL)
			}
			if _, has := u.Cookie(mesh.url("eu", "billing.shop", "/"), session.CookieName); has {
				t.Error("the tampered ticket gave a session on billing.shop, want none")
			}
		})
	}
}

// A return host must serve neither application content nor the sign-in host's pages, because a third-party
// script or page on that host could read tickets.
func TestReturnHostServesOnlyHandoffs(t *testing.T) {
	t.Parallel()
	mesh := newTestMesh(t)
	mesh.manyDomains()
	for path, status := range map[string]int{
		"/app":                                 http.StatusNotFound,
		callbackPath:                           http.StatusNotFound,
		"/.iapmesh/sign_in":                    http.StatusBadRequest,
		"/.iapmesh/sign_in?rd=/":               http.StatusBadRequest,
		"/.iapmesh/sign_in?rd=https://e.test/": http.StatusBadRequest,
		handoffPath + "?failed=invalid&rd=/x":  http.StatusBadRequest,
	} {
		for _, host := range []string{"auth.shop", "auth.docs"} {
			if page := mesh.user().get(mesh.url("eu", host, path)); page.StatusCode != status ||
				page.Request.URL.Host != mesh.address(host, "").Host {
				t.Errorf("GET of host %s, path %s: status %d at %s, want %d on the same host",
					host, path, page.StatusCode, page.Request.URL, status)
			}
		}
	}

	u := mesh.user()
	u.stopAt("/.iapmesh/routes")
	if to := u.get(mesh.url("eu", "auth.shop", "/")).Header.Get("Location"); to !=
		mesh.url("eu", "auth.mesh", "/.iapmesh/routes") {
		t.Errorf("the return host's root redirects to %q, want the portal", to)
	}
}
