package login_test

import (
	"crypto/rand"
	"net/http"
	"net/url"
	"strings"
	"testing"
)

// randomURI pads begin with random, hardly compressible text to a length of size bytes.
func randomURI(begin string, size int) string {
	for len(begin) < size {
		begin += rand.Text()
	}
	return begin[:size]
}

// expectShortRedirects fails the test if the browser is redirected to a URL that is too long for ingresses
// and identity providers. The target itself is exempt.
func (u *user) expectShortRedirects(target string) {
	u.onRedirect = func(to *url.URL) error {
		if uri := to.RequestURI(); uri != target && len(uri) > 4000 || len(to.Query().Get("state")) > 1000 {
			u.mesh.t.Errorf("the redirect to %s has a URI of %d bytes, want at most 4000, with a state of at most 1000",
				to.Path, len(uri))
		}
		return nil
	}
}

func TestLongReturnURLSurvivesSignIn(t *testing.T) {
	t.Parallel()
	for host, setUp := range map[string]func(*testMesh){
		"billing":      func(*testMesh) {},
		"billing.shop": (*testMesh).manyDomains,
		"billing.mesh": func(mesh *testMesh) { mesh.enableSignInTogether("mesh") },
	} {
		t.Run(host, func(t *testing.T) {
			t.Parallel()
			mesh := newTestMesh(t)
			setUp(mesh)

			for _, uri := range []string{randomURI("/a?q=", 1718), randomURI("/a?q=", 8000), randomURI("/", 8000),
				"/a?" + strings.Repeat("&", 1500), `/a?q=b\c`, "//a?q=b"} {
				u := mesh.user()
				u.expectShortRedirects(uri)
				if g := mesh.expectSignedIn(u.signIn(mesh.url("eu", host, uri), ana)); g.URI != uri {
					t.Errorf("sign-in for %.20s (%d bytes) ended at %.50s, want the original URI", uri, len(uri), g.URI)
				}
				if host == "billing.mesh" && !u.hasSessionCookie("wiki.mesh") {
					t.Errorf("sign-in for %.20s (%d bytes) gave no session on wiki.mesh, want one for the other listed host too",
						uri, len(uri))
				}
			}
		})
	}
}

func TestLongReturnURLSurvivesSAMLSignIn(t *testing.T) {
	t.Parallel()
	mesh := newTestMesh(t)
	p, u, uri := mesh.samlProvider(""), mesh.user(), randomURI("/a?q=", 8000)
	if g := mesh.expectSignedIn(u.form(p.answer(u, mesh.url("eu", "billing.shop", uri)), nil)); g.URI != uri {
		t.Errorf("the sign-in ended at %.50s, want the original 8000-byte URI", g.URI)
	}
}

// Each tab starts from a sign-in link, as with forward auth. There are so many tabs that later sign-in
// attempts evict earlier ones.
func TestConcurrentTabsReturnToTheirLongURLs(t *testing.T) {
	t.Parallel()
	mesh := newTestMesh(t)
	u, tabs := mesh.user(), map[string]*http.Response{}
	for _, size := range []int{600, 1600, 8000, 8000, 8000, 700, 700, 700} {
		uri := randomURI("/a?q=", size)
		tabs[uri] = u.get(mesh.url("eu", "billing", "/.iapmesh/sign_in?rd="+url.QueryEscape(uri)))
	}

	if got := u.Client.Jar.Cookies(mesh.address("billing", "/a")); len(got) != 1 {
		t.Errorf("a request to the application carries %d cookies, want only the state cookie", len(got))
	}

	for uri, tab := range tabs {
		page, err := u.submit(tab, ana)
		if err != nil {
			t.Fatal(err)
		}
		if g := mesh.expectSignedIn(page); g.URI != uri {
			t.Errorf("the tab with a URI of %d bytes ended at %.50s, want its original URI", len(uri), g.URI)
		}
	}
}

func TestOverlongOrLostReturnURLShowsErrorPage(t *testing.T) {
	t.Parallel()
	mesh := newTestMesh(t)
	uri := randomURI("/a?q=", 8001)
	for _, path := range []string{uri, "/.iapmesh/sign_in?rd=" + url.QueryEscape(uri)} {
		page := mesh.user().get(mesh.url("eu", "billing", path))
		mesh.expectPage(page, http.StatusRequestURITooLong, "too long")
		mesh.expectPage(page, http.StatusRequestURITooLong, `/.iapmesh/sign_in?rd=%2Fa"`)
	}

	page := mesh.user().get(mesh.url("eu", "billing", "/.iapmesh/return/"+strings.Repeat("A", 22)))
	if page.StatusCode != http.StatusNotFound || !strings.Contains(body(t, page), "Open your link again") {
		t.Errorf("return link without its cookies: status = %s, want 404 with \"Open your link again\"", page.Status)
	}
}
