package login_test

import (
	"context"
	"net/http"
	"testing"
	"time"

	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node/signin/session"
)

func (u *user) wantSignedOutAt(hosts ...string) {
	u.mesh.t.Helper()
	u.stopAt("/.iapmesh/sign_in")
	for _, host := range hosts {
		if page := u.get(u.mesh.url("eu", host, "/")); page.StatusCode != http.StatusFound {
			u.mesh.t.Errorf("status of %s after the sign-out = %d, want 302", host, page.StatusCode)
		}
	}
}

// Like a leader of an older release, the fake leader ends only the sessions that a proxy lists explicitly.
func TestSignOutEndsSessionOfEveryAccountInBrowser(t *testing.T) {
	t.Parallel()
	for name, tc := range map[string]struct {
		at      string
		revoked bool
	}{
		"at the oldest session": {at: "wiki"},
		"at the newest session": {at: "billing"},
		"at a revoked session":  {at: "wiki", revoked: true},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			mesh := newTestMesh(t)
			u := mesh.user()
			first := mesh.expectSignedIn(u.signIn(mesh.url("eu", "billing", "/"), ana))
			mesh.expectSignedIn(u.get(mesh.url("eu", "wiki", "/")))
			for range 6 {
				mesh.expectSignedIn(u.signIn(mesh.stepUpURL("mfa"), mallory))
			}
			if tc.revoked {
				mesh.revoke(keyring.RevokeSession, first.Session, false)
			}

			mesh.expectPage(u.signOut(tc.at), http.StatusOK, "ended in every region")
			u.wantSignedOutAt("billing", "wiki")
		})
	}
}

func TestSignOutEndsAllSessionsAfterStepUpWithUnreadableCookie(t *testing.T) {
	t.Parallel()
	mesh := newTestMesh(t)
	u := mesh.user()
	mesh.expectSignedIn(u.signIn(mesh.url("eu", "billing", "/"), ana))
	mesh.expectSignedIn(u.get(mesh.url("eu", "wiki", "/")))

	u.setCookie(mesh.url("eu", "auth", "/"), session.CookiePrefix+"account", "sealed-with-a-replaced-key")
	mesh.expectSignedIn(u.signIn(mesh.stepUpURL("mfa"), mallory))

	mesh.expectPage(u.signOut("billing"), http.StatusOK, "ended in every region")
	u.wantSignedOutAt("billing", "wiki")
}

func TestSignOutEndsAllSessionsAfterStepUpFromUnverifiableSession(t *testing.T) {
	t.Parallel()
	mesh := newTestMesh(t)
	u, auth := mesh.user(), mesh.url("eu", "auth", "/")
	mesh.expectSignedIn(u.signIn(mesh.url("eu", "billing", "/"), ana))
	mesh.expectSignedIn(u.get(mesh.url("eu", "wiki", "/")))

	u.setCookie(auth, session.CookiePrefix+"account", "sealed-with-a-replaced-key")
	u.setCookie(auth, session.CookieName, "signed-by-an-unknown-proxy")
	mesh.expectSignedIn(u.signIn(mesh.stepUpURL("mfa"), mallory))

	mesh.expectPage(u.signOut("billing"), http.StatusOK, "ended in every region")
	u.wantSignedOutAt("billing", "wiki")
}

func TestForgedBrowserCookieCannotSignOutAnotherUser(t *testing.T) {
	t.Parallel()
	mesh := newTestMesh(t)
	victim, stranger, billing := mesh.user(), mesh.user(), mesh.url("eu", "billing", "/")
	id := mesh.expectSignedIn(victim.signIn(billing, ana)).Session

	stranger.setCookie(mesh.url("eu", "auth", "/"), session.CookiePrefix+"browser", id+".guess")
	mesh.expectSignedIn(stranger.signIn(billing, mallory))
	mesh.expectPage(stranger.signOut("billing"), http.StatusOK, "ended in every region")

	mesh.expectSignedIn(victim.get(billing))
}

func TestSignOutSucceedsWithExpiredTokenAndNoLeader(t *testing.T) {
	t.Parallel()
	mesh := newTestMesh(t)
	u, billing := mesh.user(), mesh.url("eu", "billing", "/")
	g := mesh.expectSignedIn(u.signIn(billing, ana))
	mesh.expectSignedIn(u.get(mesh.url("eu", "wiki", "/")))
	mesh.leader.noLeader.Store(true)

	// An attacker who knows the session ID cannot end the session, even by getting the user to follow a link.
	stranger := mesh.user()
	stranger.setCookie(billing, session.RenewalCookie, g.Session+".guess")
	page := stranger.signOut("billing")
	mesh.expectPage(page, http.StatusOK, "could not be confirmed")
	mesh.expectPage(u.get(page.Request.URL.String()), http.StatusOK, "still signed in here")

	u.setCookie(billing, session.CookieName, "")
	mesh.expectPage(u.signOut("billing"), http.StatusOK, "ended on this server")
	u.wantSignedOutAt("wiki")
}

func TestPendingSignOutInvalidatesEarlierTickets(t *testing.T) {
	t.Parallel()
	mesh := newTestMesh(t)
	u := mesh.user()
	ticket := u.ticketURL(mesh.url("eu", "billing", "/"), ana)
	mesh.leader.noLeader.Store(true)
	u.signOut("auth")

	u.get(ticket)
	if u.hasSessionCookie("billing") {
		t.Error("a ticket issued before the sign-out gave a session, want none")
	}
}

func TestSAMLLogoutWaitsForLeader(t *testing.T) {
	t.Parallel()
	mesh := newTestMesh(t)
	p, u := mesh.samlProvider(""), mesh.user()
	mesh.expectSignedIn(u.form(p.answer(u, mesh.url("eu", "billing.shop", "/")), nil))
	mesh.expectPage(u.get(p.server.URL+"/logout"), http.StatusServiceUnavailable, "cannot be verified right now")

	mesh.clock.Add(3600) // long enough for the logout request to expire
	p.leaderReturns()
	ctx, cancel := context.WithTimeout(t.Context(), time.Minute)
	defer cancel()
	mesh.regions["eu"].outbox.Drain(ctx)

	if who := mesh.leader.endedSessions; len(who) != 1 || who[0].Subject != "corp/"+ana {
		t.Errorf("ended sessions = %+v, want only ana's at the provider corp", who)
	}
}
