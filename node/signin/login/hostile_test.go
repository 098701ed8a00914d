package login_test

import (
	"net/http"
	"net/url"
	"slices"
	"strings"
	"testing"

	"golang.org/x/net/html"

	"github.com/iapmesh/iapmesh/audit"
	"github.com/iapmesh/iapmesh/dev"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node/signin/session"
)

// submit fills in and submits the provider's login form on page.
func (u *user) submit(page *http.Response, username string) (*http.Response, error) {
	forms, err := dev.Forms(page)
	if err != nil || len(forms) == 0 {
		u.mesh.t.Fatalf("page %s has no login form (error %v): %s", page.Request.URL, err, body(u.mesh.t, page))
	}
	return u.Submit(u.mesh.t.Context(), page, forms[0],
		map[string]string{"username": username, "password": u.mesh.password(username)})
}

// providerLink returns the link for the given provider on the provider chooser page.
func (mesh *testMesh) providerLink(page *http.Response, provider string) string {
	mesh.t.Helper()
	for _, link := range links(mesh.t, page) {
		if u, err := url.Parse(link); err == nil && u.Query().Get("provider") == provider {
			return link
		}
	}
	mesh.t.Fatalf("page %s has no link for provider %s: %s", page.Request.URL, provider, body(mesh.t, page))
	return ""
}

func links(t testing.TB, page *http.Response) []string {
	t.Helper()
	root, err := html.Parse(strings.NewReader(body(t, page)))
	if err != nil {
		t.Fatal(err)
	}

	var out []string
	for n := range root.Descendants() {
		if n.Type == html.ElementNode && n.Data == "a" {
			for _, a := range n.Attr {
				if a.Key == "href" {
					out = append(out, a.Val)
				}
			}
		}
	}
	return out
}

// attempts returns the browser's sign-in attempt cookies for the sign-in host.
func (u *user) attempts() []*http.Cookie {
	at, err := url.Parse(u.mesh.url("eu", "auth", "/"))
	if err != nil {
		u.mesh.t.Fatal(err)
	}
	return slices.DeleteFunc(u.Client.Jar.Cookies(at),
		func(c *http.Cookie) bool { return !strings.HasPrefix(c.Name, "__Host-iapmesh_attempt_") })
}

// callbackURL signs in at the provider and returns the callback URL to which the provider redirects,
// without visiting it.
func (u *user) callbackURL(address, username string) string {
	u.mesh.t.Helper()
	u.stopAt(callbackPath)
	defer u.followRedirects()
	location, err := u.signIn(address, username).Location()
	if err != nil || location.Path != callbackPath {
		u.mesh.t.Fatalf("redirect location = %v (error %v), want the callback URL", location, err)
	}
	return location.String()
}

// withParam returns address with one query parameter changed. An empty value removes the parameter.
func withParam(t *testing.T, address, name, value string) string {
	t.Helper()
	u, err := url.Parse(address)
	if err != nil {
		t.Fatal(err)
	}

	q := u.Query()
	if q.Set(name, value); value == "" {
		q.Del(name)
	}
	u.RawQuery = q.Encode()
	return u.String()
}

func TestCallbackRejectsTamperedOrForeignSignInAttempts(t *testing.T) {
	t.Parallel()
	mesh := newTestMesh(t)
	begin := mesh.url("eu", "billing", "/")
	tests := map[string]struct {
		spoil func(t *testing.T, u *user, callback string) string // tampers with the sign-in and returns the URL to visit
		text  string
	}{
		"no attempt cookie": {func(t *testing.T, u *user, c string) string {
			u.setCookie(c, u.attempts()[0].Name, "")
			return c
		}, "started in another browser"},
		"changed attempt cookie": {func(t *testing.T, u *user, c string) string {
			a := u.attempts()[0]
			u.setCookie(c, a.Name, flip(a.Value, 30))
			return c
		}, "cannot be completed"},
		"attempt cookie of another attempt": {func(t *testing.T, u *user, c string) string {
			mine := u.attempts()[0]
			other := mesh.user()
			other.callbackURL(begin, mallory)
			u.setCookie(c, mine.Name, other.attempts()[0].Value)
			return c
		}, "cannot be completed"},
		"the sealed request as attempt": {func(t *testing.T, u *user, c string) string {
			v := mesh.user()
			v.stopAt("/.iapmesh/sign_in")
			at, err := v.get(begin).Location()
			if err != nil {
				t.Fatal(err)
			}
			u.setCookie(c, u.attempts()[0].Name, at.Query().Get("request"))
			return c
		}, "cannot be completed"},
		"no state": {func(t *testing.T, _ *user, c string) string { return withParam(t, c, "state", "") },
			"cannot be completed"},
		"another state": {func(t *testing.T, _ *user, c string) string {
			return withParam(t, c, "state", "00000000"+strings.Repeat("A", 26))
		}, "cannot be completed"},
		"a state that is no name": {func(t *testing.T, _ *user,
			c string) string {
			return withParam(t, c, "state", "=;\"")
		}, "cannot be completed"},
		"no code": {func(t *testing.T, _ *user,
			c string) string {
			return withParam(t, c, "code", "")
		}, "not signed in"},
		"another code": {func(t *testing.T, _ *user,
			c string) string {
			return withParam(t, c, "code", "x")
		}, "not signed in"},
		"another provider's answer": {func(t *testing.T, _ *user,
			c string) string {
			return withParam(t, c, "iss", mesh.idps["other"].server.URL)
		}, "cannot be completed"},
		"a refusal of the provider": {func(t *testing.T, _ *user,
			c string) string {
			return withParam(t, c, "error", "access_denied<b>")
		}, "dev responded: access_deniedb."},
		"another user's code": {func(t *testing.T, _ *user, c string) string {
			theirs := mesh.user().callbackURL(begin, mallory)
			u, err := url.Parse(theirs)
			if err != nil {
				t.Fatal(err)
			}
			return withParam(t, c, "code", u.Query().Get("code")) // authorization code injection, which PKCE prevents
		}, "not signed in"},
	}

	for name, test := range tests {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			u := mesh.user()
			callback := u.callbackURL(begin, ana)
			page := u.get(test.spoil(t, u, callback))

			if page.StatusCode != http.StatusBadRequest && page.StatusCode != http.StatusForbidden ||
				!strings.Contains(body(t, page), test.text) {
				t.Errorf("the callback returned status %d with page %s, want 400 or 403 with %q",
					page.StatusCode, body(t, page), test.text)
			}
			if _, has := u.Cookie(callback, session.CookieName); has {
				t.Error("the tampered callback set a session cookie, want none")
			}
		})
	}
}

func TestCallbackIsSingleUseAndExpires(t *testing.T) {
	t.Parallel()
	mesh := newTestMesh(t)
	u := mesh.user()
	callback := u.callbackURL(mesh.url("eu", "billing", "/"), ana)
	attempt := u.attempts()[0]

	first := mesh.expectSignedIn(u.get(callback))
	if again := mesh.expectSignedIn(u.get(callback)); again.Session != first.Session { // as if the user pressed the back button
		t.Errorf("reusing the callback started the session %s, want the existing session", again.Session)
	}

	elsewhere := mesh.user()
	mesh.expectPage(elsewhere.get(callback), http.StatusBadRequest, "already used")
	u.setCookie(callback, attempt.Name, attempt.Value)
	// The provider has already redeemed the code.
	mesh.expectPage(u.get(callback), http.StatusForbidden, "not signed in")

	late := mesh.user()
	callback = late.callbackURL(mesh.url("eu", "billing", "/"), ana)
	mesh.clock.Add(601)
	late.hops = nil
	mesh.expectSignedIn(late.get(callback)) // succeeds through a new attempt, because the user is now signed in at the provider
	if n := len(slices.DeleteFunc(late.hops, func(hop string) bool { return !strings.HasSuffix(hop, callbackPath) })); n != 1 {
		t.Errorf("the expired callback led to %d further callbacks, want 1; redirects: %q", n, late.hops)
	}
}

func TestCallbackFailsIfProviderChangedMidSignIn(t *testing.T) {
	t.Parallel()
	mesh := newTestMesh(t)
	u := mesh.user()
	callback := u.callbackURL(mesh.url("eu", "billing", "/"), ana)
	mesh.apply(strings.Replace(mesh.yaml(), mesh.idps["dev"].server.URL, mesh.idps["other"].server.URL, 1))
	mesh.expectPage(u.get(callback), http.StatusBadRequest, "cannot be completed")
}

func TestMultipleTabsCanSignInConcurrently(t *testing.T) {
	t.Parallel()
	mesh := newTestMesh(t)
	u := mesh.user()
	var forms []*http.Response
	for _, path := range []string{"/one", "/two", "/three"} {
		forms = append(forms, u.get(mesh.url("eu", "billing", path)))
	}

	var sessions []string
	for i, want := range []string{"/one", "/two", "/three"} {
		page, err := u.submit(forms[i], ana)
		if err != nil {
			t.Fatal(err)
		}
		g := mesh.expectSignedIn(page)
		if g.URI != want {
			t.Errorf("tab %d arrived at %s, want %s", i, g.URI, want)
		}
		sessions = append(sessions, g.Session)
	}

	if got := u.attempts(); len(got) != 0 {
		t.Errorf("attempt cookies after all sign-ins = %v, want none", got)
	}
	if sessions[0] != sessions[2] {
		t.Errorf("sessions of the three tabs = %q, want the last tab to keep the first tab's valid session", sessions)
	}

	many := mesh.user()
	for range 12 {
		many.get(mesh.url("eu", "billing", "/"))
	}
	if n := len(many.attempts()); n > 4 {
		t.Errorf("the browser has %d attempt cookies, want at most 4 to stay within header size limits", n)
	}
	last := many.get(mesh.url("eu", "billing", "/last"))
	if page, err := many.submit(last, ana); err != nil || mesh.expectSignedIn(page).URI != "/last" {
		t.Errorf("the newest tab did not finish its sign-in at /last (error %v)", err)
	}
}

func TestBlockedUserCannotSignIn(t *testing.T) {
	t.Parallel()
	mesh := newTestMesh(t)
	subject := mesh.expectSignedIn(mesh.user().signIn(mesh.url("eu", "billing", "/"), ana)).Subject
	mesh.revoke(keyring.RevokeSubject, subject, true)

	u := mesh.user()
	mesh.expectPage(u.signIn(mesh.url("eu", "billing", "/"), ana), http.StatusForbidden, "blocked")
	if _, has := u.Cookie(mesh.url("eu", "auth", "/"), session.CookieName); has {
		t.Error("a blocked user got a session cookie, want none")
	}

	records := mesh.auditLog.all()
	if last := records[len(records)-1]; last.Kind != audit.KindSignIn || last.Decision != audit.Deny ||
		last.Actor.Subject != subject || last.Reason != "an administrator has blocked this user" {
		t.Errorf("last audit record = %+v, want a denied sign-in of the user, with the block as its reason", last)
	}
}

func TestRevokedUserSignsInAgainWithoutRedirectLoop(t *testing.T) {
	t.Parallel()
	mesh := newTestMesh(t)
	u := mesh.user()
	before := mesh.expectSignedIn(u.signIn(mesh.url("eu", "billing", "/"), ana))

	mesh.revoke(keyring.RevokeSubject, before.Subject, false)
	mesh.idps["dev"].EndSessions()
	after := mesh.expectSignedIn(u.signIn(mesh.url("eu", "billing", "/"), ana))
	if after.Session == before.Session {
		t.Error("the new sign-in reuses the revoked session's ID, want a new session")
	}

	held := mesh.user()
	ticket := held.ticketURL(mesh.url("eu", "billing", "/"), ana)
	mesh.revoke(keyring.RevokeSubject, before.Subject, false)
	mesh.expectPage(held.get(ticket), http.StatusBadRequest, "cannot be completed")
}

func TestSignInFailsIfItCannotBeAudited(t *testing.T) {
	t.Parallel()
	for name, at := range map[string]string{"at the sign-in host": callbackPath, "at the host": handoffPath} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			mesh := newTestMesh(t)
			u := mesh.user()
			var held string
			if at == callbackPath {
				held = u.callbackURL(mesh.url("eu", "billing", "/"), ana)
			} else {
				held = u.ticketURL(mesh.url("eu", "billing", "/"), ana)
			}

			mesh.auditLog.full.Store(true)
			page := u.get(held)
			if page.StatusCode != http.StatusServiceUnavailable ||
				page.Header.Get("X-Iapmesh-Response") != "sign_in_failed" {
				t.Errorf("status with a full audit log = %d, want 503 with the sign_in_failed page", page.StatusCode)
			}
			if _, has := u.Cookie(held, session.CookieName); has {
				t.Error("a session cookie was set without an audit record, want none")
			}
		})
	}
}

func TestProviderOutageBlocksOnlyNewSignIns(t *testing.T) {
	t.Parallel()
	mesh := newTestMesh(t)
	mesh.idps["dev"].down.Store(true)
	u := mesh.user()

	page := u.get(mesh.url("eu", "billing", "/"))
	mesh.expectPage(page, http.StatusServiceUnavailable, "You cannot sign in at the moment")
	if page.Header.Get("Retry-After") == "" || page.Header.Get("X-Iapmesh-Response") != "provider_unavailable" {
		t.Errorf("response headers = %v, want Retry-After and X-Iapmesh-Response: provider_unavailable", page.Header)
	}

	mesh.idps["dev"].down.Store(false)
	mesh.clock.Add(3) // the node caches the failure briefly
	again := links(t, page)
	if len(again) != 1 {
		t.Fatalf("links on the error page = %q, want one retry link", again)
	}
	if g := mesh.expectSignedIn(u.signIn(again[0], ana)); g.Email != ana {
		t.Errorf("identity after the retry = %+v, want ana", g)
	}

	mesh.idps["dev"].down.Store(true)
	if g := mesh.expectSignedIn(u.get(mesh.url("us", "billing", "/"))); g.Email != ana {
		t.Errorf("identity of a signed-in user during the outage = %+v, want ana", g)
	}

	held := mesh.user()
	mesh.idps["dev"].down.Store(false)
	callback := held.callbackURL(mesh.url("eu", "billing", "/"), ana)
	mesh.idps["dev"].down.Store(true)
	mesh.expectPage(held.get(callback), http.StatusServiceUnavailable, "")
}

func TestSessionFromOneProviderIsNotValidForAnother(t *testing.T) {
	t.Parallel()
	mesh := newTestMesh(t)
	u := mesh.user()
	page := u.get(mesh.url("eu", "wiki", "/")) // wiki accepts both providers
	page = u.get(mesh.providerLink(page, "other"))
	forms, err := dev.Forms(page)
	if err != nil || len(forms) == 0 {
		t.Fatalf("the provider's page has no login form (error %v)", err)
	}

	password := ""
	for _, user := range mesh.idps["other"].Users() {
		if user.Username == ana {
			password = user.Password
		}
	}

	page, err = u.Submit(t.Context(), page, forms[0], map[string]string{"username": ana, "password": password})
	if err != nil {
		t.Fatal(err)
	}
	if g := mesh.expectSignedIn(page); !strings.HasPrefix(g.Subject, "other/") ||
		!slices.Equal(g.Groups, []string{"other/engineering"}) {
		t.Errorf("identity = %+v, want a subject and groups with the prefix other/", g)
	}

	// billing accepts only the provider dev, so the session from the other provider is not handed off to it.
	page = u.get(mesh.url("eu", "billing", "/"))
	if got := "https://" + page.Request.URL.Host; got != mesh.idps["dev"].server.URL {
		t.Errorf("billing led to %s with status %d, want the login page of the route's provider",
			page.Request.URL, page.StatusCode)
	}

	// Requesting the other provider explicitly does not work either.
	u.stopAt("/.iapmesh/sign_in")
	at, err := u.get(mesh.url("eu", "billing", "/")).Location()
	if err != nil {
		t.Fatal(err)
	}
	u.followRedirects()
	mesh.expectPage(u.get(withParam(t, at.String(), "provider", "other")), http.StatusBadRequest,
		"does not accept this identity provider")
}
