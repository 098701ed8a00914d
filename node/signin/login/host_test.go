package login_test

import (
	"net/http"
	"net/url"
	"strings"
	"testing"

	"github.com/iapmesh/iapmesh/node/signin/session"
)

// A session cookie stolen from an application's host and replayed at the sign-in host must give access
// neither to the portal nor to tickets for other hosts.
func TestHostSessionCookieIsRejectedAtOtherHosts(t *testing.T) {
	t.Parallel()
	mesh := newTestMesh(t)
	u := mesh.user()
	mesh.expectSignedIn(u.signIn(mesh.url("eu", "billing", "/"), ana))

	var stolen []*http.Cookie
	at, err := url.Parse(mesh.url("eu", "billing", "/"))
	if err != nil {
		t.Fatal(err)
	}
	for _, c := range u.Client.Jar.Cookies(at) {
		if strings.HasPrefix(c.Name, session.CookieName) {
			stolen = append(stolen, &http.Cookie{Name: c.Name, Value: c.Value, Path: "/", Secure: true})
		}
	}
	if len(stolen) == 0 {
		t.Fatal("the browser has no session cookie for billing, which the test needs")
	}

	thief := mesh.user()
	for _, host := range []string{"auth", "wiki"} {
		if at, err = url.Parse(mesh.url("eu", host, "/")); err != nil {
			t.Fatal(err)
		}
		thief.Client.Jar.SetCookies(at, stolen)
	}

	idp := strings.TrimPrefix(mesh.idps["dev"].server.URL, "https://")
	for _, address := range []string{mesh.url("eu", "wiki", "/"), mesh.url("eu", "auth", "/.iapmesh/routes"),
		mesh.url("us", "wiki", "/.iapmesh/sign_in?rd=/")} {
		if page := thief.get(address); page.Request.URL.Host != idp &&
			page.Header.Get("X-Iapmesh-Response") != "sign_in_choose" {
			t.Errorf("with the stolen cookie, %s led to %s (status %d), want a sign-in page",
				address, page.Request.URL, page.StatusCode)
		}
	}
}
