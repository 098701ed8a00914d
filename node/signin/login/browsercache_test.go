package login_test

import (
	"net/http"
	"slices"
	"strings"
	"testing"
)

// cacheWatch is a transport that notes which responses make a browser drop what it has cached.
type cacheWatch struct {
	http.RoundTripper
	cleared []string // the values of Clear-Site-Data
	evicted []string // the paths that set a cookie for the whole domain
}

func watchCaches(u *user) *cacheWatch {
	w := &cacheWatch{RoundTripper: u.Client.Transport}
	u.Client.Transport = w
	return w
}

func (w *cacheWatch) RoundTrip(r *http.Request) (*http.Response, error) {
	resp, err := w.RoundTripper.RoundTrip(r)
	if err != nil {
		return nil, err
	}

	w.cleared = append(w.cleared, resp.Header["Clear-Site-Data"]...)
	for _, c := range resp.Cookies() {
		// Chromium ignores a cookie that has already expired, and one that the page's scripts can read.
		if c.Name == "__Secure-iapmesh_signed_out" && c.Domain != "" && c.MaxAge > 0 && c.HttpOnly &&
			c.Path == "/" {
			w.evicted = append(w.evicted, strings.TrimPrefix(r.URL.Path, "/.iapmesh/"))
		}
	}
	return resp, nil
}

func TestBrowserCacheIsClearedOnlyForAnotherUser(t *testing.T) {
	t.Parallel()
	mesh := newTestMesh(t)
	u, billing := mesh.user(), mesh.url("eu", "billing", "/")
	watch := watchCaches(u)

	for i, step := range []struct {
		user string
		want []string
	}{
		{ana, []string{`"cache"`}}, // someone may have used the browser, and deleted its cookies
		{ana, nil},
		{mallory, []string{`"cache"`}},
	} {
		watch.cleared = nil
		mesh.expectSignedIn(u.signIn(billing, step.user))
		u.signOut("billing")

		if !slices.Equal(watch.cleared, step.want) {
			t.Errorf("sign-in %d: Clear-Site-Data = %q, want %q", i, watch.cleared, step.want)
		}
	}
}

func TestEndOfSessionEvictsPagesOfTheWholeDomain(t *testing.T) {
	t.Parallel()
	for name, tc := range map[string]struct {
		do   func(u *user)
		want []string
	}{
		"another application": {do: func(u *user) { u.get(u.mesh.url("eu", "wiki", "/")) }},
		"sign-out": {func(u *user) { u.signOut("billing") },
			[]string{"sign_out", "sign_out/complete"}},
		"another account": {
			func(u *user) { u.signIn(u.mesh.url("eu", "billing", "/.iapmesh/sign_in?account=other"), mallory) },
			[]string{"callback", "handoff"}},
		"the provider's logout frame": {
			func(u *user) { u.get(u.mesh.url("eu", "auth", "/.iapmesh/providers/dev/frontchannel_logout")) },
			[]string{"providers/dev/frontchannel_logout"}},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			mesh := newTestMesh(t)
			u := mesh.user()
			watch := watchCaches(u)
			mesh.expectSignedIn(u.signIn(mesh.url("eu", "billing", "/"), ana))

			tc.do(u)
			if got := slices.Compact(watch.evicted); !slices.Equal(got, tc.want) {
				t.Errorf("pages were evicted at %q, want %q", got, tc.want)
			}
		})
	}
}
