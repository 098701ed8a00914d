package login_test

import (
	"net/http"
	"slices"
	"strings"
	"testing"

	"github.com/iapmesh/iapmesh/audit"
	"github.com/iapmesh/iapmesh/dev"
	"github.com/iapmesh/iapmesh/node/signin/session"
)

const signOutPath = "/.iapmesh/sign_out"

// signOut opens a host's sign-out page and confirms.
func (u *user) signOut(host string) *http.Response {
	u.mesh.t.Helper()
	page := u.get(u.mesh.url("eu", host, signOutPath))
	forms, err := dev.Forms(page)
	if err != nil || len(forms) != 1 {
		u.mesh.t.Fatalf("the sign-out page of %s has %d forms (error %v), want 1", host, len(forms), err)
	}
	page, err = u.Submit(u.mesh.t.Context(), page, forms[0], nil)
	if err != nil {
		u.mesh.t.Fatal(err)
	}
	return page
}

func (u *user) hasSessionCookie(host string) bool {
	_, has := u.Cookie(u.mesh.url("eu", host, "/"), session.CookieName)
	return has
}

func TestSignOutEndsSessionInEveryRegion(t *testing.T) {
	t.Parallel()
	mesh := newTestMesh(t)
	u := mesh.user()
	g := mesh.expectSignedIn(u.signIn(mesh.url("eu", "billing", "/"), ana))
	mesh.expectSignedIn(u.get(mesh.url("us", "wiki", "/")))
	u.stopAt("/.iapmesh/sign_in")

	confirm := u.get(mesh.url("eu", "billing", signOutPath))
	if mesh.expectPage(confirm, http.StatusOK, ana); !strings.Contains(confirm.Header.Get("Content-Security-Policy"),
		"form-action 'self' https://auth.localhost:"+mesh.port("eu")+";") {
		t.Errorf("Content-Security-Policy = %q, want form-action to allow the sign-in host",
			confirm.Header.Get("Content-Security-Policy"))
	}
	if !u.hasSessionCookie("billing") {
		t.Error("opening the sign-out page removed the session cookie, want it kept until the user confirms")
	}

	page := u.signOut("billing")
	mesh.expectPage(page, http.StatusOK, "ended in every region")
	if page.Request.URL.Host != "auth.localhost:"+mesh.port("eu") {
		t.Errorf("the sign-out ended at %s, want the sign-in host", page.Request.URL)
	}
	if u.hasSessionCookie("billing") || u.hasSessionCookie("auth") {
		t.Error("session cookies remain after sign-out, want none")
	}

	for _, host := range []string{"billing", "wiki"} {
		if page := u.get(mesh.url("us", host, "/")); page.StatusCode != http.StatusFound {
			t.Errorf("status of %s in the other region after the sign-out = %d, want 302", host, page.StatusCode)
		}
	}

	records := mesh.auditLog.all()
	if last := records[len(records)-1]; last.Kind != audit.KindSignOut || last.Actor.SessionID != g.Session ||
		last.Detail["ended"] != "every region" {
		t.Errorf("last audit record = %+v, want a sign-out of the session in every region", last)
	}
	mesh.expectPage(u.signOut("billing"), http.StatusOK, "There is no session on this host")
}

func TestSignOutAtHostWithoutCookieEndsSession(t *testing.T) {
	t.Parallel()
	mesh := newTestMesh(t)
	u, billing := mesh.user(), mesh.url("eu", "billing", "/")
	mesh.expectSignedIn(u.signIn(billing, ana))

	u.get(mesh.url("eu", "wiki", signOutPath)) // merely opening the page must not end the session
	mesh.expectSignedIn(u.get(billing))

	mesh.expectPage(u.signOut("wiki"), http.StatusOK, "ended in every region")
	u.wantSignedOutAt("billing")
}

func TestSignOutWithInvalidCookieWarnsThatUserIsStillSignedIn(t *testing.T) {
	t.Parallel()
	mesh := newTestMesh(t)
	u := mesh.user()
	mesh.expectSignedIn(u.signIn(mesh.url("eu", "billing", "/"), ana))

	for range 2 { // with and without a token at the sign-in host
		u.setCookie(mesh.url("eu", "wiki", "/"), session.CookieName, "damaged")
		mesh.expectPage(u.signOut("wiki"), http.StatusOK, "You have not been signed out yet")
		u.setCookie(mesh.url("eu", "auth", "/"), session.CookieName, "")
	}
}

func TestSigningOutEndsEarlierSessionsOfTheBrowser(t *testing.T) {
	t.Parallel()
	for name, at := range map[string]string{"where the new session is": "billing", "where the old one is": "wiki"} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			mesh := newTestMesh(t)
			u := mesh.user()
			first := mesh.expectSignedIn(u.signIn(mesh.url("eu", "billing", "/"), ana))
			mesh.expectSignedIn(u.get(mesh.url("eu", "wiki", "/")))
			for _, host := range []string{"auth", "billing"} { // wiki keeps the first session
				u.setCookie(mesh.url("eu", host, "/"), session.CookieName, "")
			}
			if again := mesh.expectSignedIn(u.signIn(mesh.url("eu", "billing", "/"), ana)); again.Session == first.Session {
				t.Fatal("the second sign-in reused the first session, want a new one")
			}

			mesh.expectPage(u.signOut(at), http.StatusOK, "ended in every region")

			u.stopAt("/.iapmesh/sign_in")
			for _, host := range []string{"billing", "wiki"} {
				if page := u.get(mesh.url("eu", host, "/")); page.StatusCode != http.StatusFound {
					t.Errorf("status of %s after the sign-out = %d, want 302", host, page.StatusCode)
				}
			}

			records := slices.DeleteFunc(mesh.auditLog.all(),
				func(r audit.Record) bool { return r.Kind != audit.KindSignOut })
			lacksEmail := func(r audit.Record) bool { return r.Actor.Email == "" }
			if len(records) < 2 || slices.ContainsFunc(records, lacksEmail) {
				t.Errorf("want a record with the email address for each session, got %+v", records)
			}
		})
	}
}

func TestSignOutWithoutLeaderClearsCookiesAndWarnsUser(t *testing.T) {
	t.Parallel()
	mesh := newTestMesh(t)
	u := mesh.user()
	mesh.expectSignedIn(u.signIn(mesh.url("eu", "billing", "/"), ana))
	mesh.leader.noLeader.Store(true)
	mesh.auditLog.full.Store(true) // a full audit log must not prevent a sign-out

	mesh.expectPage(u.signOut("billing"), http.StatusOK, "could not be notified yet")
	if u.hasSessionCookie("billing") || u.hasSessionCookie("auth") {
		t.Error("session cookies remain after sign-out, want none")
	}
}

func TestCrossOriginRequestsCannotSignUserOut(t *testing.T) {
	t.Parallel()
	mesh := newTestMesh(t)
	u := mesh.user()
	mesh.expectSignedIn(u.signIn(mesh.url("eu", "billing", "/"), ana))
	own := strings.TrimSuffix(mesh.url("eu", "billing", ""), "/")

	for name, header := range map[string]map[string]string{
		"cross-site":        {"Sec-Fetch-Site": "cross-site", "Origin": "https://evil.example"},
		"a sibling host":    {"Sec-Fetch-Site": "same-site", "Origin": mesh.url("eu", "wiki", "")},
		"another port":      {"Origin": mesh.url("us", "billing", "")},
		"plain http":        {"Origin": "http" + strings.TrimPrefix(own, "https")},
		"an opaque origin":  {"Origin": "null"},
		"no word of it":     {},
		"two that disagree": {"Sec-Fetch-Site": "cross-site", "Origin": own},
	} {
		r, err := http.NewRequestWithContext(t.Context(), http.MethodPost, own+signOutPath, strings.NewReader(""))
		if err != nil {
			t.Fatal(err)
		}
		for k, v := range header {
			r.Header.Set(k, v)
		}

		page, err := u.Client.Do(r)
		if err != nil {
			t.Fatal(err)
		}
		_ = page.Body.Close()
		if page.StatusCode != http.StatusForbidden {
			t.Errorf("sign-out POST (%s): status = %d, want 403", name, page.StatusCode)
		}
	}

	mesh.expectPage(u.get(mesh.url("eu", "auth", "/.iapmesh/sign_out/complete")), http.StatusOK,
		"You are still signed in here")
	mesh.expectPage(u.get(mesh.url("eu", "auth", "/.iapmesh/sign_out/complete?note=AAAA")), http.StatusOK,
		"You are still signed in here")

	// The completion link from an attacker's own sign-out must not sign out another user.
	attacker := mesh.user()
	mesh.expectSignedIn(attacker.signIn(mesh.url("eu", "billing", "/"), mallory))
	attacker.stopAt("/.iapmesh/sign_out/complete")
	at, err := attacker.signOut("billing").Location()
	if err != nil {
		t.Fatal(err)
	}
	mesh.expectPage(u.get(at.String()), http.StatusOK, "You are still signed in here")
	if !u.hasSessionCookie("billing") || !u.hasSessionCookie("auth") {
		t.Error("the attacker's completion link removed the user's session cookie, want it kept")
	}
}
