package login_test

import (
	"net/http"
	"net/url"
	"strings"
	"testing"

	"github.com/iapmesh/iapmesh/node/signin/session"
)

const stateCookie = "__Host-iapmesh_state"

// oneDomain moves the sign-in host and billing under one parent domain for which browsers accept cookies,
// as is typical for a company's hosts.
func (mesh *testMesh) oneDomain() {
	mesh.t.Helper()
	for region := range mesh.regions {
		if err := mesh.idps["dev"].AllowRedirect(mesh.url(region, "auth.mesh", callbackPath)); err != nil {
			mesh.t.Fatal(err)
		}
	}
	mesh.apply(strings.NewReplacer("auth.localhost", "auth.mesh.localhost", "billing.localhost",
		"billing.mesh.localhost").Replace(mesh.yaml()))
}

// beginSignIn requests an application's URL and returns the sign-in host URL to which the browser is
// redirected.
func (u *user) beginSignIn(address string) string {
	u.mesh.t.Helper()
	u.stopAt("/.iapmesh/sign_in")
	defer u.followRedirects()
	location, err := u.get(address).Location()
	if err != nil {
		u.mesh.t.Fatal(err)
	}
	return location.String()
}

// ticketFor continues a sign-in that another browser has begun. It returns the resulting ticket URL on the
// application's host, without visiting it.
func (u *user) ticketFor(begun string) string {
	u.mesh.t.Helper()
	u.onRedirect = func(to *url.URL) error {
		if to.Path == handoffPath && !strings.HasPrefix(to.Host, "auth.") {
			return http.ErrUseLastResponse
		}
		return nil
	}
	defer u.followRedirects()
	location, err := u.get(begun).Location()
	if err != nil || location.Path != handoffPath {
		u.mesh.t.Fatalf("redirect location = %v (error %v), want a hand-off URL with a ticket", location, err)
	}
	return location.String()
}

// An attacker's script on the billing host makes the victim's browser continue a sign-in that the attacker
// began, and somehow reads the resulting ticket URL. The attacker must not be able to redeem that ticket.
func TestTicketLeakedToScriptCannotBeRedeemed(t *testing.T) {
	t.Parallel()
	for host, domains := range map[string]func(*testMesh){
		"billing.mesh": (*testMesh).oneDomain, "billing.shop": (*testMesh).manyDomains,
	} {
		t.Run(host, func(t *testing.T) {
			t.Parallel()
			mesh := newTestMesh(t)
			domains(mesh)
			mesh.checkLeakedTicketIsRejected(host)
		})
	}
}

func (mesh *testMesh) checkLeakedTicketIsRejected(host string) {
	t := mesh.t
	victim, thief := mesh.user(), mesh.user()
	if g := mesh.expectSignedIn(victim.signIn(mesh.url("eu", host, "/"), ana)); g.Email != ana {
		t.Fatalf("the victim is signed in as %+v, want ana", g)
	}

	ticket := victim.ticketFor(thief.beginSignIn(mesh.url("eu", host, "/")))
	at, err := url.Parse(ticket)
	if err != nil {
		t.Fatal(err)
	}

	for _, region := range []string{"us", "eu"} { // no node has seen the ticket yet
		at.Host = host + ".localhost:" + mesh.port(region)
		mesh.expectPage(thief.get(at.String()), http.StatusBadRequest, "cannot be completed")
		if _, has := thief.Cookie(at.String(), session.CookieName); has {
			t.Fatalf("the thief got a session in region %s, want none", region)
		}
	}

	// The script can plant the attacker's state cookie in the victim's browser, but that only signs the victim
	// in as themselves.
	state, _ := thief.Cookie(mesh.url("eu", host, "/"), stateCookie)
	if state == nil {
		t.Fatal("the thief's browser has no state cookie, which the rest of the test needs")
	}
	victim.setCookie(mesh.url("eu", host, "/"), stateCookie, state.Value)
	if g := mesh.expectSignedIn(victim.get(thief.beginSignIn(mesh.url("eu", host, "/")))); g.Email != ana {
		t.Errorf("with the attacker's state cookie, the victim is signed in as %+v, want ana", g)
	}
}

// However a ticket fails, including in the ways that a script can provoke, the error page must be served at
// a URL that no longer contains the ticket.
func TestErrorPageURLNeverContainsTicket(t *testing.T) {
	t.Parallel()
	for name, test := range map[string]struct {
		spoil  func(mesh *testMesh, u *user, ticket string) string
		status int
	}{
		"the state cookie is gone": {func(_ *testMesh, u *user,
			ticket string) string {
			u.setCookie(ticket, stateCookie, "")
			return ticket
		}, http.StatusBadRequest},
		"the state cookie is another": {func(_ *testMesh, u *user, ticket string) string {
			u.setCookie(ticket, stateCookie, strings.Repeat("A", 26))
			return ticket
		}, http.StatusBadRequest},
		"another browser": {func(mesh *testMesh, u *user, ticket string) string {
			u.Client.Jar = mesh.user().Client.Jar
			return ticket
		}, http.StatusBadRequest},
		"a changed ticket": {func(_ *testMesh, _ *user, ticket string) string { return ticket + "x" },
			http.StatusBadRequest},
		"no text": {func(_ *testMesh, _ *user,
			ticket string) string {
			return ticket[:strings.Index(ticket, "=")+1]
		}, http.StatusBadRequest},
		"the disk is full": {func(mesh *testMesh, _ *user,
			ticket string) string {
			mesh.auditLog.full.Store(true)
			return ticket
		}, http.StatusServiceUnavailable},
		"the route is gone": {func(mesh *testMesh, _ *user, ticket string) string {
			mesh.apply(strings.Replace(mesh.yaml(), "hosts: [billing.localhost]", "hosts: [b.localhost]", 1))
			return ticket
		}, http.StatusNotFound},
		"in the other region": {func(mesh *testMesh, u *user, ticket string) string {
			u.setCookie(ticket, stateCookie, "")
			return strings.Replace(ticket, mesh.port("eu"), mesh.port("us"), 1)
		}, http.StatusBadRequest},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			mesh := newTestMesh(t)
			u := mesh.user()

			page := u.get(test.spoil(mesh, u, u.ticketURL(mesh.url("eu", "billing", "/x?y=z"), ana)))
			if page.Request.URL.Query().Has("ticket") || page.StatusCode != test.status {
				t.Errorf("got status %d at %s, want %v at a URL without the ticket; page: %s",
					page.StatusCode, page.Request.URL, test.status, body(t, page))
			}
			if h := page.Header; h.Get("Cross-Origin-Opener-Policy") != "same-origin" ||
				h.Get("X-Frame-Options") != "DENY" {
				t.Errorf("response headers = %v, want Cross-Origin-Opener-Policy: same-origin and X-Frame-Options: DENY", h)
			}
		})
	}
}

func TestHandoffErrorPageLinksOnlyToOwnHosts(t *testing.T) {
	t.Parallel()
	mesh := newTestMesh(t)
	for query, want := range map[string]string{
		"":                                     mesh.url("eu", "auth", "/.iapmesh/routes"),
		"?failed=invalid&rd=/x":                mesh.url("eu", "billing", "/x"),
		"?failed=invalid&rd=https://e.example": mesh.url("eu", "auth", "/.iapmesh/routes"),
		"?failed=invalid&rd=//e.example":       mesh.url("eu", "auth", "/.iapmesh/routes"),
		"?failed=blocked&rd=/%5Ce.example":     mesh.url("eu", "auth", "/.iapmesh/routes"),
		"?failed=<b>&rd=javascript:x":          mesh.url("eu", "auth", "/.iapmesh/routes"),
	} {
		page := mesh.user().get(mesh.url("eu", "billing", handoffPath+query))
		if got := links(t, page); len(got) == 0 || got[0] != want {
			t.Errorf("links on the hand-off page with query %s = %q, want %s first", query, got, want)
		}
	}

	if log := mesh.regions["eu"].log.String(); log != "" {
		t.Errorf("unauthenticated requests were logged, want an empty log: %s", log)
	}
}
