package login_test

import (
	"net/http"
	"net/url"
	"slices"
	"strings"
	"testing"

	"github.com/google/go-cmp/cmp"

	"github.com/iapmesh/iapmesh/audit"
	"github.com/iapmesh/iapmesh/node/signin/session"
)

func TestSingleSignInCoversAllHostsAndReturnsToOriginalURL(t *testing.T) {
	t.Parallel()
	mesh := newTestMesh(t)
	u := mesh.user()
	first := mesh.expectSignedIn(u.signIn(mesh.url("eu", "billing", "/invoices?year=2026&q=a%2Fb"), ana))
	if first.URI != "/invoices?year=2026&q=a%2Fb" || first.Email != ana ||
		!slices.Equal(first.Groups, []string{"dev/engineering"}) ||
		!strings.HasPrefix(first.Subject, "dev/") {
		t.Errorf("identity after sign-in = %+v, want ana from dev, in dev/engineering, at the original URI", first)
	}

	port := ":" + mesh.port("eu")
	want := []string{
		"auth.localhost" + port + "/.iapmesh/sign_in", strings.TrimPrefix(mesh.idps["dev"].server.URL, "https://") +
			"/authorize",
	}
	if len(u.hops) < 2 || !slices.Equal(u.hops[:2], want) {
		t.Errorf("redirects = %q, want them to begin with %q", u.hops, want)
	}
	if tail := []string{"auth.localhost" + port + callbackPath, "billing.localhost" + port + handoffPath,
		"billing.localhost" + port + "/invoices"}; !slices.Equal(u.hops[len(u.hops)-3:], tail) {
		t.Errorf("redirects = %q, want them to end with %q", u.hops, tail)
	}

	u.hops = nil
	second := mesh.expectSignedIn(u.get(mesh.url("eu", "wiki", "/")))
	if second.Session != first.Session {
		t.Errorf("session on the second host = %s, want %s as on the first, so that one sign-out ends both",
			second.Session, first.Session)
	}
	for _, hop := range u.hops {
		if !strings.HasSuffix(hop, "/.iapmesh/sign_in") && !strings.HasSuffix(hop, handoffPath) &&
			!strings.HasPrefix(hop, "wiki.localhost") {
			t.Errorf("the second host's sign-in was redirected through %s, want only the sign-in and hand-off endpoints", hop)
		}
	}
	if again := mesh.expectSignedIn(u.get(mesh.url("us", "billing", "/"))); again.Session != first.Session {
		t.Errorf("session %s in the other region, want %s", again.Session, first.Session)
	}

	type line struct{ Kind, Host, Decision, By, Session string }
	var got []line
	for _, r := range mesh.auditLog.all() {
		got = append(got, line{string(r.Kind), r.Host, r.Decision, r.Detail["by"], r.Actor.SessionID})
		if r.Actor.Subject != first.Subject || r.Actor.SigningKID == "" || r.Actor.ProvisioningKey != "key-of-eu" ||
			r.SourceIP != "127.0.0.1" || r.Detail["amr"] != "pwd" {
			t.Errorf("audit record = %+v, want ana's subject, a signing key ID, key-of-eu, source 127.0.0.1 and amr pwd", r)
		}
	}
	if diff := cmp.Diff([]line{
		{string(audit.KindSignIn), "auth.localhost", audit.Allow, "provider", first.Session},
		{string(audit.KindSignIn), "billing.localhost", audit.Allow, "host", first.Session},
		{string(audit.KindSignIn), "wiki.localhost", audit.Allow, "host", first.Session},
	}, got); diff != "" {
		t.Errorf("records (-want +got):\n%s", diff)
	}
}

// switchRegion returns a redirect hook that reroutes requests for the given paths from one region to the
// other.
func switchRegion(mesh *testMesh, from, to string, paths ...string) func(*url.URL) error {
	return func(u *url.URL) error {
		if slices.Contains(paths, u.Path) && strings.HasSuffix(u.Host, ":"+mesh.port(from)) {
			u.Host = strings.TrimSuffix(u.Host, mesh.port(from)) + mesh.port(to)
		}
		return nil
	}
}

func TestSignInCanFinishInAnotherRegion(t *testing.T) {
	t.Parallel()
	for name, paths := range map[string][]string{
		"after the host":           {"/.iapmesh/sign_in"},
		"after the provider":       {callbackPath},
		"with the ticket in hand":  {handoffPath},
		"at each step but the end": {"/.iapmesh/sign_in", callbackPath, handoffPath},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			mesh := newTestMesh(t)
			u := mesh.user()
			u.onRedirect = switchRegion(mesh, "eu", "us", paths...)
			page := u.signIn(mesh.url("eu", "billing", "/x"), ana)
			if g := mesh.expectSignedIn(page); g.Email != ana || g.Node != "us" {
				t.Errorf("identity = %+v, want ana with a session issued by the us node", g)
			}
			if got := page.Request.URL.Port(); got != mesh.port("us") {
				t.Errorf("the sign-in ended at port %s, want the us region's port %s", got, mesh.port("us"))
			}
		})
	}
}

func TestTicketIsSingleUseAndBoundToBrowser(t *testing.T) {
	t.Parallel()
	mesh := newTestMesh(t)

	t.Run("another browser", func(t *testing.T) {
		ticket := mesh.user().ticketURL(mesh.url("eu", "billing", "/"), ana)
		thief := mesh.user()
		mesh.expectPage(thief.get(ticket), http.StatusBadRequest, "started in another browser")
		if _, has := thief.Cookie(ticket, session.CookieName); has {
			t.Error("another browser got a session from the ticket, want none")
		}
	})

	t.Run("another browser with a state of its own", func(t *testing.T) {
		ticket := mesh.user().ticketURL(mesh.url("eu", "billing", "/"), ana)
		thief := mesh.user()
		thief.stopAt("/.iapmesh/sign_in")
		thief.get(mesh.url("eu", "billing", "/"))
		thief.followRedirects()
		mesh.expectPage(thief.get(ticket), http.StatusBadRequest, "started in another browser")
	})

	t.Run("a second time", func(t *testing.T) {
		u := mesh.user()
		ticket := u.ticketURL(mesh.url("eu", "billing", "/"), ana)
		state, _ := u.Cookie(ticket, "__Host-iapmesh_state")
		mesh.expectSignedIn(u.get(ticket))
		if _, has := u.Cookie(ticket, "__Host-iapmesh_state"); has {
			t.Error("the state cookie remains after the ticket was used, want it deleted")
		}
		u.setCookie(ticket, session.CookieName, "") // the user has signed out, and an attacker has kept a copy of the state cookie
		u.setCookie(ticket, "__Host-iapmesh_state", state.Value)
		mesh.expectPage(u.get(ticket), http.StatusBadRequest, "already used")
	})

	t.Run("by the back button", func(t *testing.T) {
		u := mesh.user()
		ticket := u.ticketURL(mesh.url("eu", "billing", "/deep"), ana)
		before := mesh.expectSignedIn(u.get(ticket))
		token, _ := u.Cookie(ticket, session.CookieName)
		if diff := cmp.Diff(before, mesh.expectSignedIn(u.get(ticket))); diff != "" {
			t.Errorf("identity after reusing the ticket differs (-before +after):\n%s", diff)
		}
		if now, _ := u.Cookie(ticket, session.CookieName); now.Value != token.Value {
			t.Error("reusing the ticket issued a new session cookie, want the cookie unchanged")
		}
	})

	t.Run("too late", func(t *testing.T) {
		u := mesh.user()
		ticket := u.ticketURL(mesh.url("eu", "billing", "/"), ana)
		mesh.clock.Add(121) // the ticket's one-minute lifetime plus the allowed clock skew
		defer mesh.clock.Add(-121)
		mesh.expectPage(u.get(ticket), http.StatusBadRequest, "expired")
	})

	t.Run("on another host", func(t *testing.T) {
		u := mesh.user()
		ticket := u.ticketURL(mesh.url("eu", "billing", "/"), ana)
		u.stopAt("/.iapmesh/sign_in")
		u.get(mesh.url("eu", "wiki", "/"))
		u.followRedirects()
		state, _ := u.Cookie(ticket, "__Host-iapmesh_state")
		elsewhere := strings.Replace(ticket, "billing.", "wiki.", 1)
		u.setCookie(elsewhere, "__Host-iapmesh_state", state.Value)
		mesh.expectPage(u.get(elsewhere), http.StatusBadRequest, "cannot be completed")
		if _, has := u.Cookie(elsewhere, session.CookieName); has {
			t.Error("a ticket for billing gave a session on wiki, want none")
		}
	})

	t.Run("changed on the way", func(t *testing.T) {
		u := mesh.user()
		ticket := u.ticketURL(mesh.url("eu", "billing", "/"), ana)
		for _, changed := range []string{ticket[:len(ticket)-1], flip(ticket, 40), ticket + "AA",
			strings.SplitAfter(ticket, "ticket=")[0]} {
			mesh.expectPage(u.get(changed), http.StatusBadRequest, "cannot be completed")
		}
		mesh.expectSignedIn(u.get(ticket))
	})
}

// flip changes the nth character from the end of s.
func flip(s string, n int) string {
	b := []byte(s)
	if i := len(b) - n; b[i] == 'A' {
		b[i] = 'B'
	} else {
		b[i] = 'A'
	}
	return string(b)
}

// setCookie sets a host cookie in the user's browser. An empty value deletes the cookie.
func (u *user) setCookie(address, name, value string) {
	u.mesh.t.Helper()
	at, err := url.Parse(address)
	if err != nil {
		u.mesh.t.Fatal(err)
	}
	c := &http.Cookie{Name: name, Value: value, Path: "/", Secure: true, HttpOnly: true}
	if value == "" {
		c.MaxAge = -1
	}
	u.Client.Jar.SetCookies(at, []*http.Cookie{c})
}
