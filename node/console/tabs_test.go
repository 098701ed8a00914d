package console_test

import (
	"fmt"
	"net/http"
	"net/url"
	"testing"

	"github.com/iapmesh/iapmesh/testkit/must"
	"github.com/iapmesh/iapmesh/testkit/nodetest"
	"github.com/iapmesh/iapmesh/testkit/tier"
)

func TestConcurrentSignInsInOneBrowser(t *testing.T) {
	t.Parallel()
	tier.Long(t)

	mesh := nodetest.StartWithConsole(t, "eu-west")
	west := mesh.In("eu-west")
	origin := must.Get(url.Parse(west.Console("/")))

	// callback signs in at the provider. It uses another browser, so that the code remains unused.
	callback := func(t *testing.T, provider string) string {
		t.Helper()
		b := signedOutUser(t, mesh, west)
		return b.read(b.browser.SignIn(t.Context(), provider, ana, mesh.Password(ana))).Request.URL.RequestURI()
	}

	t.Run("each tab returns to its own page", func(t *testing.T) {
		b := signedOutUser(t, mesh, west)
		pages := []string{"/nodes", "/users", "/audit"}
		var callbacks []string
		for _, page := range pages {
			callbacks = append(callbacks, callback(t, b.get(page).Header.Get("Location")))
		}

		for _, tab := range []int{1, 2, 0} {
			if got := b.get(callbacks[tab]); got.Header.Get("Location") != pages[tab] || !b.isSignedIn() {
				t.Errorf("callback for the tab of %s: status %d, redirect to %q; want to be signed in and redirected to that page",
					pages[tab], got.StatusCode, got.Header.Get("Location"))
			}
		}
		if left := b.browser.Client.Jar.Cookies(origin); len(left) != 1 {
			t.Errorf("the browser has %d cookies, want only the session", len(left))
		}
	})

	t.Run("abandoned sign-ins do not exceed the header limit", func(t *testing.T) {
		b := signedOutUser(t, mesh, west)
		var provider string
		for i := range 100 {
			got := b.get(fmt.Sprintf("/access/route/%0400d", i))
			if got.StatusCode != http.StatusFound {
				t.Fatalf("sign-in attempt %d: status = %d, want 302", i, got.StatusCode)
			}
			provider = got.Header.Get("Location")
		}

		b.get(callback(t, provider))
		if !b.isSignedIn() {
			t.Error("the newest sign-in failed after 99 abandoned ones, want it to succeed")
		}
	})

	t.Run("the unnumbered cookie is written and read", func(t *testing.T) {
		first, second := signedOutUser(t, mesh, west), signedOutUser(t, mesh, west)
		provider := first.get("/").Header.Get("Location")
		cookie, ok := first.browser.Cookie(origin.String(), "__Host-iapmesh_console_attempt")
		if !ok {
			t.Fatal("the console did not set the cookie __Host-iapmesh_console_attempt")
		}

		cookie.Path, cookie.Secure = "/", true
		second.browser.Client.Jar.SetCookies(origin, []*http.Cookie{cookie})
		second.get(callback(t, provider))
		if !second.isSignedIn() {
			t.Error("sign-in with only the unnumbered cookie failed, want it to succeed")
		}
	})
}
