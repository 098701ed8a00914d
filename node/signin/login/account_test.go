package login_test

import (
	"crypto/rand"
	"net/http"
	"net/url"
	"slices"
	"strings"
	"sync/atomic"
	"testing"

	"github.com/iapmesh/iapmesh/node/signin/session"
)

// refreshTarget returns the URL to which a page's Refresh header sends the browser, or "" if there is none.
func refreshTarget(page *http.Response) string {
	_, to, _ := strings.Cut(page.Header.Get("Refresh"), "; url=")
	return to
}

func TestSignOutAlsoSignsOutAtProvider(t *testing.T) {
	t.Parallel()
	mesh := newTestMesh(t)
	u := mesh.user()
	mesh.expectSignedIn(u.signIn(mesh.url("eu", "billing", "/"), ana))

	page := u.signOut("billing")
	mesh.expectPage(page, http.StatusOK, "will now be signed out of dev, too")
	at, err := url.Parse(refreshTarget(page))
	if err != nil || !strings.HasPrefix(at.String(), mesh.idps["dev"].server.URL+"/end_session?") ||
		at.Query().Get("id_token_hint") == "" {
		t.Fatalf("the sign-out page redirects to %s (parse error %v), want the provider's /end_session with an id_token_hint",
			at, err)
	}

	page = u.get(at.String())
	mesh.expectPage(page, http.StatusOK, "ended in every region")
	mesh.expectPage(page, http.StatusOK, "Applications may keep their own sessions")
	mesh.expectPage(page, http.StatusOK, "signed out of dev, too")
	if got := page.Request.URL.Host; got != "auth.localhost:"+mesh.port("eu") {
		t.Errorf("the sign-out ended at %s, want the sign-in host", page.Request.URL)
	}

	if page := u.get(mesh.url("eu", "billing", "/")); page.Request.URL.Path != "/login" {
		t.Errorf("the next visit ended at %s with status %d, want the provider's /login page",
			page.Request.URL, page.StatusCode)
	}
}

// Okta requires id_token_hint to sign a user out, and its ID tokens are long because they list up to 100
// groups.
func TestLongIDTokenIsSentAsSignOutHint(t *testing.T) {
	t.Parallel()
	mesh := newTestMesh(t)
	e := mesh.startScriptedProvider()
	logout := mesh.serve(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		_, _ = w.Write([]byte(r.Method + " " + r.FormValue("id_token_hint")))
	}))
	e.discovery = func(doc map[string]any) { doc["end_session_endpoint"] = logout.URL }

	var issued atomic.Value
	e.sign = func(payload []byte) string {
		issued.Store(e.es256(payload))
		return issued.Load().(string)
	}

	for groups, method := range map[int]string{80: http.MethodGet, 250: http.MethodPost} {
		e.claims = func(c map[string]any) {
			var names []string
			for range groups {
				names = append(names, rand.Text())
			}
			c["groups"] = names
		}

		u := mesh.user()
		mesh.expectSignedIn(u.get(mesh.url("eu", "billing", "/")))
		page := u.signOut("billing")
		if method == http.MethodGet {
			page = u.get(refreshTarget(page))
		} else {
			page = u.form(page, nil)
		}

		if got := body(t, page); got != method+" "+issued.Load().(string) {
			t.Errorf("with %d groups, the provider's sign-out endpoint received %.200s, want a %v request with the whole ID token",
				groups, got, method)
		}

		for _, c := range u.Client.Jar.Cookies(mesh.address("auth", signOutPath+"/complete")) {
			if strings.Contains(c.Name, "id_token") {
				t.Errorf("cookie %s remains after sign-out, want no ID token cookies", c.Name)
			}
		}
	}
}

// Some providers have no sign-out endpoint and silently sign the previous account in again. After a
// sign-out, the next sign-in must therefore prompt for an account.
func TestSignInAfterSignOutPromptsForAccount(t *testing.T) {
	t.Parallel()
	for name, test := range map[string]struct {
		prompts any                 // prompt_values_supported in the discovery document
		refuse  func(string) string // returns the provider's error code for a prompt, or "" to accept it
		want    []string            // the prompt values sent during the first sign-in after the sign-out
	}{
		"as they should":                 {nil, nil, []string{"select_account"}},
		"one that says it has no choice": {[]string{"none", "login"}, nil, []string{"login"}},
		"one that does not say so": {nil, func(prompt string) string {
			if prompt == "select_account" {
				return "invalid_request"
			}
			return ""
		}, []string{"select_account", "login"}},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			mesh := newTestMesh(t)
			e := mesh.startScriptedProvider()
			e.discovery = func(d map[string]any) { d["prompt_values_supported"] = test.prompts }
			e.refuse = test.refuse

			u := mesh.user()
			mesh.expectSignedIn(u.get(mesh.url("eu", "billing", "/")))

			page := u.signOut("billing")
			mesh.expectPage(page, http.StatusOK, "You are still signed in at dev")
			if to := refreshTarget(page); to != "" {
				t.Errorf("the sign-out page redirects to %s, want no redirect", to)
			}

			mesh.expectSignedIn(u.get(mesh.url("eu", "billing", "/")))
			u.setCookie(mesh.url("eu", "auth", "/"), session.CookieName, "") // simulates session expiry, which must not count as a sign-out
			u.setCookie(mesh.url("eu", "billing", "/"), session.CookieName, "")
			mesh.expectSignedIn(u.get(mesh.url("eu", "billing", "/")))

			close(e.prompts)
			var got []string
			for p := range e.prompts {
				got = append(got, p)
			}
			if want := slices.Concat([]string{""}, test.want, []string{""}); !slices.Equal(got, want) {
				t.Errorf("prompt values sent to the provider = %q, want %q", got, want)
			}
		})
	}
}

// The next person on a shared computer must not get into the previous user's account by cancelling the
// provider's account chooser.
func TestCancelledAccountPromptIsRepeated(t *testing.T) {
	t.Parallel()
	mesh := newTestMesh(t)
	e := mesh.startScriptedProvider()
	u := mesh.user()
	mesh.expectSignedIn(u.get(mesh.url("eu", "billing", "/")))

	u.signOut("billing")
	e.refuse = func(string) string { return "access_denied" }
	for range 2 {
		mesh.expectPage(u.get(mesh.url("eu", "billing", "/")), http.StatusForbidden, "access_denied")
	}

	close(e.prompts)
	var got []string
	for p := range e.prompts {
		got = append(got, p)
	}
	if !slices.Equal(got, []string{"", "select_account", "select_account"}) {
		t.Errorf("prompt values sent to the provider = %q, want none at first, then select_account twice", got)
	}
}

// A sign-out may never reach the sign-in host, for example if an application signs the user out from a
// script, or if the browser is closed too soon. The next sign-in must still prompt for an account.
func TestInterruptedSignOutStillPromptsForAccount(t *testing.T) {
	t.Parallel()
	mesh := newTestMesh(t)
	e := mesh.startScriptedProvider()
	u := mesh.user()
	mesh.expectSignedIn(u.get(mesh.url("eu", "billing", "/")))

	u.stopAt(signOutPath + "/complete")
	u.signOut("billing")
	u.followRedirects()

	mesh.expectSignedIn(u.get(mesh.url("eu", "billing", "/")))
	if first, second := <-e.prompts, <-e.prompts; first != "" || second != "select_account" {
		t.Errorf("prompt values sent to the provider = %q, then %q; want none, then select_account", first, second)
	}
}

func TestUserCanSwitchToAnotherAccount(t *testing.T) {
	t.Parallel()
	mesh := newTestMesh(t)
	u := mesh.user()
	first := mesh.expectSignedIn(u.signIn(mesh.url("eu", "billing", "/x?y=z"), ana))
	mesh.expectSignedIn(u.get(mesh.url("eu", "wiki", "/")))

	page := u.get(mesh.url("eu", "billing", "/.iapmesh/sign_in?account=other&rd=/x%3Fy%3Dz"))
	if page.Request.URL.Path != "/login" {
		t.Fatalf("switching accounts ended at %s with status %d, want the provider's /login page",
			page.Request.URL, page.StatusCode)
	}

	page, err := u.submit(page, mallory)
	if err != nil {
		t.Fatal(err)
	}
	if g := mesh.expectSignedIn(page); g.Email != mallory || g.URI != "/x?y=z" || g.Session == first.Session {
		t.Errorf("identity after the switch = %+v, want mallory in a new session at /x?y=z", g)
	}
	if g := mesh.expectSignedIn(u.get(mesh.url("eu", "wiki", "/"))); g.Email != mallory {
		t.Errorf("identity on another host after the switch = %+v, want mallory", g)
	}

	// Users can also switch accounts from the portal, and from the error page after the provider denies
	// access.
	if page := u.get(mesh.url("eu", "auth",
		"/.iapmesh/sign_in?account=other&provider=dev")); page.Request.URL.Path != "/login" {
		t.Errorf("switching accounts from the portal ended at %s with status %d, want the provider's /login page",
			page.Request.URL, page.StatusCode)
	}

	v := mesh.user()
	refusal := v.get(withParam(t, v.callbackURL(mesh.url("eu", "billing", "/x"), ana), "error", "access_denied"))
	if got := links(t, refusal); !slices.Contains(got,
		mesh.url("eu", "billing", "/.iapmesh/sign_in?account=other&rd=%2Fx")) {
		t.Errorf("links on the access_denied page = %q, want one that switches accounts", got)
	}
}

func TestCrossSiteLinkCannotSignUserOutAtProvider(t *testing.T) {
	t.Parallel()
	mesh := newTestMesh(t)
	attacker := mesh.user()
	mesh.expectSignedIn(attacker.signIn(mesh.url("eu", "billing", "/"), mallory))
	attacker.stopAt(signOutPath + "/complete")
	note, err := attacker.signOut("billing").Location()
	if err != nil {
		t.Fatal(err)
	}

	u := mesh.user()
	mesh.expectSignedIn(u.signIn(mesh.url("eu", "billing", "/"), ana))
	u.setCookie(mesh.url("eu", "auth", "/"), session.CookieName, "") // the protection must also hold for a user whose session has expired

	for _, link := range []string{note.String(), mesh.url("eu", "auth", signOutPath+"/complete"),
		mesh.url("eu", "auth", signOutPath+"/complete?state=")} {
		page := u.get(link)
		mesh.expectPage(page, http.StatusOK, "You may still be signed in at dev")
		if to := refreshTarget(page); to != "" {
			t.Errorf("a sign-out link from another site redirects to %s, want no redirect", to)
		}
	}

	if page := u.signOut("auth"); !strings.Contains(refreshTarget(page), "/end_session?") {
		t.Errorf("the user's own sign-out redirects to %q, want the provider's /end_session; page: %s",
			refreshTarget(page), body(t, page))
	}
}

// The user signs out at the sign-in host after its own session has expired. The sign-out must still end the
// later session of another host.
func TestSignOutWithExpiredSignInSessionEndsOtherHostSessions(t *testing.T) {
	t.Parallel()
	mesh := newTestMesh(t)
	mesh.apply(strings.Replace(mesh.yaml(), "sign_in_host: ", "session: {recheck: 4h}\nsign_in_host: ", 1))
	mesh.stopClock()

	u := mesh.user()
	mesh.expectSignedIn(u.signIn(mesh.url("eu", "billing", "/"), ana))

	mesh.clock.Add(50 * 60)
	mesh.expectSignedIn(u.get(mesh.url("eu", "wiki", "/")))
	mesh.clock.Add(15 * 60)
	mesh.expectSignedIn(u.get(mesh.url("eu", "wiki", "/")))

	u.signOut("auth")
	u.stopAt("/.iapmesh/sign_in")
	if page := u.get(mesh.url("eu", "wiki", "/")); page.StatusCode != http.StatusFound {
		t.Errorf("status of wiki after the sign-out = %d, want 302", page.StatusCode)
	}
}
