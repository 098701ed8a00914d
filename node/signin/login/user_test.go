package login_test

import (
	"bytes"
	"encoding/json"
	"io"
	"net"
	"net/http"
	"net/url"
	"slices"
	"strings"
	"testing"

	"github.com/iapmesh/iapmesh/audit"
	"github.com/iapmesh/iapmesh/dev"
)

// user is a simulated user's browser. It calls onRedirect before each redirect, which may change the target
// URL or stop the browser there.
type user struct {
	*dev.Browser
	mesh       *testMesh
	hops       []string
	onRedirect func(*url.URL) error
}

func (mesh *testMesh) user() *user {
	u := &user{Browser: dev.NewBrowser(dev.Config{CA: mesh.authority.Pool(), Dial: (&net.Dialer{}).DialContext}),
		mesh: mesh}
	u.Client.Transport.(*http.Transport).TLSHandshakeTimeout = 0

	rules := u.Client.CheckRedirect
	u.Client.CheckRedirect = func(r *http.Request, via []*http.Request) error {
		if u.onRedirect != nil {
			if err := u.onRedirect(r.URL); err != nil {
				return err
			}
		}
		u.hops = append(u.hops, r.URL.Host+r.URL.Path)
		return rules(r, via)
	}

	mesh.t.Cleanup(u.Client.CloseIdleConnections)
	return u
}

// hostsAndPaths returns the last n redirect targets, without the port and the ".localhost" suffix.
func (u *user) hostsAndPaths(n int) []string {
	var out []string
	for _, hop := range u.hops[max(len(u.hops)-n, 0):] {
		host, path, _ := strings.Cut(hop, "/")
		host, _, _ = strings.Cut(host, ".localhost")
		out = append(out, host+"/"+path)
	}
	return out
}

// stopAt makes the browser stop before it follows a redirect to path. This applies until followRedirects is
// called.
func (u *user) stopAt(path string) {
	u.onRedirect = func(to *url.URL) error {
		if to.Path == path {
			return http.ErrUseLastResponse
		}
		return nil
	}
}

// followRedirects undoes stopAt, so that the browser follows all redirects again.
func (u *user) followRedirects() { u.onRedirect = nil }

func (u *user) get(address string) *http.Response {
	u.mesh.t.Helper()
	page, err := u.Get(u.mesh.t.Context(), address)
	if err != nil {
		u.mesh.t.Fatal(err)
	}
	return page
}

func (u *user) signIn(address, username string) *http.Response {
	u.mesh.t.Helper()
	page, err := u.SignIn(u.mesh.t.Context(), address, username, u.mesh.password(username))
	if err != nil {
		u.mesh.t.Fatal(err)
	}
	return page
}

// ticketURL signs in and returns the hand-off URL that contains the ticket, without visiting it.
func (u *user) ticketURL(address, username string) string {
	u.mesh.t.Helper()
	u.stopAt(handoffPath)
	defer u.followRedirects()
	page := u.signIn(address, username)
	location, err := page.Location()
	if err != nil || location.Path != handoffPath {
		u.mesh.t.Fatalf("the sign-in ended with status %d and page %s (location error %v), want a redirect to the hand-off URL",
			page.StatusCode, body(u.mesh.t, page), err)
	}
	return location.String()
}

func body(t testing.TB, r *http.Response) string {
	t.Helper()
	b, err := io.ReadAll(r.Body)
	if err != nil {
		t.Fatal(err)
	}
	r.Body = io.NopCloser(bytes.NewReader(b))
	return string(b)
}

// expectSignedIn checks that the response came from the test application, and returns the identity that the
// application reported.
func (mesh *testMesh) expectSignedIn(page *http.Response) identityEcho {
	mesh.t.Helper()
	var g identityEcho
	if page.StatusCode != http.StatusOK || json.Unmarshal([]byte(body(mesh.t, page)), &g) != nil {
		mesh.t.Fatalf("%s returned status %d, want 200 with the application's JSON response; body: %s",
			page.Request.URL, page.StatusCode, body(mesh.t, page))
	}
	return g
}

// expectPage checks that the response is one of the mesh's own pages, with the given status and text. For
// an error status, it also checks that the denial was audited.
func (mesh *testMesh) expectPage(page *http.Response, status int, text string) {
	mesh.t.Helper()
	if page.StatusCode != status || !strings.Contains(body(mesh.t, page), text) {
		mesh.t.Errorf("%s returned status %d with page %s, want %d with %q",
			page.Request.URL.Path, page.StatusCode, body(mesh.t, page), status, text)
	}

	if got := page.Header.Get("Content-Security-Policy"); !strings.HasPrefix(got, "default-src 'none'") {
		mesh.t.Errorf("the page's Content-Security-Policy = %q, want it to begin with default-src 'none'", got)
	}

	if status >= http.StatusBadRequest && !slices.ContainsFunc(slices.Concat(mesh.failures.all(), mesh.auditLog.all()), func(r audit.Record) bool {
		return r.Decision == audit.Deny && r.Status == status && r.Reason != ""
	}) {
		mesh.t.Errorf("%s returned status %d, but there is no audit record of the denial with a reason",
			page.Request.URL.Path, status)
	}
}
