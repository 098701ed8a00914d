package idp_test

import (
	"encoding/json"
	"errors"
	"io"
	"net/http"
	"net/http/httptest"
	"net/url"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"github.com/google/go-cmp/cmp"
	"golang.org/x/oauth2"

	"github.com/iapmesh/iapmesh/dev"
	"github.com/iapmesh/iapmesh/dev/idp"
	"github.com/iapmesh/iapmesh/internal/fault"
)

func TestSignInYieldsVerifiedClaims(t *testing.T) {
	t.Parallel()
	setup := start(t, nil)
	want := map[string]claims{
		"ana@example.com":     {Name: "Ana Costa", Groups: []string{"engineering"}},
		"bob@example.com":     {Name: "Bob Okafor", Groups: []string{"finance"}},
		"mallory@example.com": {Name: "Mallory Quint", Groups: []string{}},
	}

	for _, user := range setup.provider.Users() {
		before := time.Now().Unix()
		query := setup.callbackQuery(setup.browser.SignIn(t.Context(), setup.authorizeURL(oauth2.SetAuthURLParam("prompt", "login")),
			user.Username, user.Password))
		if query.Get("state") != "the state" {
			t.Errorf("%s: state = %q, want \"the state\"", user.Username, query.Get("state"))
		}

		got, token := setup.exchange(query.Get("code"))
		if got.AuthTime < before || got.AuthTime > time.Now().Unix() {
			t.Errorf("%s: auth_time = %d, want between the start of the sign-in at %d and now",
				user.Username, got.AuthTime, before)
		}

		expect := want[user.Username]
		expect.Subject, expect.Email, expect.EmailVerified, expect.AMR = user.Subject, user.Username, true,
			[]string{"pwd"}
		expect.AuthTime = got.AuthTime
		if diff := cmp.Diff(expect, got); diff != "" {
			t.Errorf("%s: id token (-want +got):\n%s", user.Username, diff)
		}

		info, err := setup.oidc.UserInfo(setup.ctx(), oauth2.StaticTokenSource(token))
		if err != nil {
			t.Fatal(err)
		}
		var c claims
		if err := info.Claims(&c); err != nil || !cmp.Equal(c.Groups, expect.Groups) || c.Email != user.Username {
			t.Errorf("%s: userinfo = %+v (error: %v), want the same email and groups as in the ID token",
				user.Username, c, err)
		}
	}
}

func TestWrongPasswordShowsTheFormAgain(t *testing.T) {
	t.Parallel()
	setup := start(t, nil)

	for _, test := range []struct{ name, username, password string }{
		{"wrong password", "ana@example.com", "not this"},
		{"another's password", "ana@example.com", setup.password("bob@example.com")},
		{"unknown user", "eve@example.com", setup.password("ana@example.com")},
		{"empty", "", ""},
	} {
		page, err := setup.browser.SignIn(t.Context(), setup.authorizeURL(), test.username, test.password)
		if !fault.Is(err, fault.Unauthenticated) || page == nil || page.StatusCode != http.StatusUnauthorized {
			t.Fatalf("%s: SignIn: got error %v, want Unauthenticated and status 401", test.name, err)
		}

		forms, err := dev.Forms(page)
		if err != nil || len(forms) != 1 || forms[0].Alert != "Wrong username or password." {
			t.Fatalf("%s: Forms = %+v, %v; want one form with the alert \"Wrong username or password.\"",
				test.name, forms, err)
		}
		if forms[0].Fields["username"] != test.username || forms[0].Fields["password"] != "" {
			t.Errorf("%s: form fields = %v, want the username kept and the password empty", test.name, forms[0].Fields)
		}

		// The same form must then accept the correct password.
		page, err = setup.browser.Submit(t.Context(), page, forms[0],
			map[string]string{"username": "ANA@example.com ", "password": setup.password("ana@example.com")})
		if setup.callbackQuery(page, err).Get("code") == "" {
			t.Errorf("%s: the callback has no code after the correct password, want one", test.name)
		}
		setup.provider.EndSessions()
	}
}

func TestAuthorizeRejectsInvalidRequests(t *testing.T) {
	t.Parallel()
	setup := start(t, nil)
	good := setup.authorizeURL()
	change := func(name, value string) string {
		u, err := url.Parse(good)
		if err != nil {
			t.Fatal(err)
		}
		q := u.Query()
		q.Set(name, value)
		u.RawQuery = q.Encode()
		return u.String()
	}

	for _, test := range []struct {
		name, url string
		// redirect is the error code that is sent to the client. If it is empty, there must be no redirect,
		// because the client is unknown.
		redirect string
	}{
		{"another host", change("redirect_uri", "https://evil.localhost/.iapmesh/callback"), ""},
		{"another port", change("redirect_uri", "https://auth.localhost:1/.iapmesh/callback"), ""},
		{"user information", change("redirect_uri",
			strings.Replace(setup.oauth.RedirectURL, "https://", "https://evil@", 1)), ""},
		{"longer path", change("redirect_uri", setup.oauth.RedirectURL+"/x"), ""},
		{"added query", change("redirect_uri", setup.oauth.RedirectURL+"?x=1"), ""},
		{"no redirect URI", change("redirect_uri", ""), ""},
		{"unknown client", change("client_id", "other"), ""},
		{"plain PKCE", change("code_challenge_method", "plain"), "invalid_request"},
		{"no PKCE", change("code_challenge", ""), "invalid_request"},
		{"implicit flow", change("response_type", "id_token token"), "unauthorized_client"},
		{"no session and no prompt", change("prompt", "none"), "login_required"},
	} {
		page, err := setup.client.Get(test.url)
		if err != nil {
			t.Fatal(err)
		}
		if location := page.Header.Get("Location"); strings.HasPrefix(location, "/login") {
			page.Body.Close()
			if page, err = setup.client.Get(setup.provider.Issuer() + location); err != nil {
				t.Fatal(err)
			}
		}

		page.Body.Close()
		location, err := page.Location()
		switch {
		case test.redirect == "" && (err == nil || page.StatusCode != http.StatusBadRequest):
			t.Errorf("%s: got status %d and location %v, want 400 without a redirect", test.name, page.StatusCode, location)
		case test.redirect != "" && err != nil:
			t.Errorf("%s: got status %d without a Location, want a redirect to the client", test.name, page.StatusCode)
		case test.redirect != "":
			answer := location.Query()
			if location.RawQuery == "" { // the implicit flow's errors travel in the fragment
				if answer, err = url.ParseQuery(location.Fragment); err != nil {
					t.Fatal(err)
				}
			}
			if answer.Get("error") != test.redirect || answer.Get("state") != "the state" || answer.Get("code") != "" {
				t.Errorf("%s: redirect = %v, want the error %v, the state, and no code", test.name, location, test.redirect)
			}
		}
	}
}

func TestAuthorizationCodeIsSingleUseBoundToRequestAndExpires(t *testing.T) {
	t.Parallel()
	setup := start(t, nil)
	newCode := func() string {
		return setup.callbackQuery(setup.browser.SignIn(t.Context(), setup.authorizeURL(), "ana@example.com",
			setup.password("ana@example.com"))).Get("code")
	}
	refused := func(name string, config oauth2.Config, code, verifier, want string) {
		t.Helper()
		_, err := config.Exchange(setup.ctx(), code, oauth2.VerifierOption(verifier))
		var answer *oauth2.RetrieveError
		if !errors.As(err, &answer) || answer.ErrorCode != want {
			t.Errorf("%s: Exchange: got error %v, want %s", name, err, want)
		}
	}

	code := newCode()
	setup.exchange(code)
	refused("second use", setup.oauth, code, verifier, "invalid_grant")

	code = newCode()
	refused("another verifier", setup.oauth, code, verifier+"x", "invalid_grant")
	refused("the right verifier after a wrong one", setup.oauth, code, verifier, "invalid_grant")

	wrongSecret := setup.oauth
	wrongSecret.ClientSecret = "guess"
	wrongSecret.Endpoint.AuthStyle = oauth2.AuthStyleInHeader
	refused("wrong secret", wrongSecret, newCode(), verifier, "invalid_client")

	otherURI := setup.oauth
	otherURI.RedirectURL = "https://auth.localhost:1/"
	refused("another redirect URI", otherURI, newCode(), verifier, "invalid_grant")

	code = newCode()
	setup.clock.Add(61)
	refused("after a minute", setup.oauth, code, verifier, "invalid_grant")
}

func TestSessionSkipsLoginFormUnlessForcedOrExpired(t *testing.T) {
	t.Parallel()
	setup := start(t, nil)
	showsForm := func(options ...oauth2.AuthCodeOption) bool {
		t.Helper()
		page, err := setup.browser.Get(t.Context(), setup.authorizeURL(options...))
		if err != nil {
			t.Fatal(err)
		}
		return page.Request.URL.Path == "/login"
	}
	param := oauth2.SetAuthURLParam

	first, _ := setup.exchange(setup.callbackQuery(setup.browser.SignIn(t.Context(), setup.authorizeURL(), "ana@example.com",
		setup.password("ana@example.com"))).Get("code"))
	setup.clock.Add(30)
	again, _ := setup.exchange(setup.callbackQuery(setup.browser.Get(t.Context(), setup.authorizeURL())).Get("code"))
	if first.AuthTime != again.AuthTime || first.Subject != again.Subject {
		t.Errorf("auth_time = %d for %s, then %d for %s; want the same values, because the session is reused",
			first.AuthTime, first.Subject, again.AuthTime, again.Subject)
	}

	if setup.callbackQuery(setup.browser.Get(t.Context(), setup.authorizeURL(param("prompt", "none")))).Get("code") == "" {
		t.Error("prompt=none with a session returned no code, want one")
	}
	for name, shown := range map[string]bool{
		"max_age=3600": showsForm(param("max_age", "3600")),
		"no parameter": showsForm(),
	} {
		if shown {
			t.Errorf("%s: the login form is shown, want the session reused", name)
		}
	}

	for name, shown := range map[string]bool{
		"prompt=login":          showsForm(param("prompt", "login")),
		"prompt=select_account": showsForm(param("prompt", "select_account")),
		"max_age=10":            showsForm(param("max_age", "10")),
		"max_age=0":             showsForm(param("max_age", "0")),
	} {
		if !shown {
			t.Errorf("%s: the login form is not shown, want it shown", name)
		}
	}

	setup.clock.Add(15 * 60)
	if !showsForm() {
		t.Error("the login form is not shown after the session expired, want it shown")
	}
}

func TestSelectAccountOffersSignedInUser(t *testing.T) {
	t.Parallel()
	setup := start(t, nil)
	first, _ := setup.exchange(setup.callbackQuery(setup.browser.SignIn(t.Context(), setup.authorizeURL(), "ana@example.com",
		setup.password("ana@example.com"))).Get("code"))

	loadForms := func(options ...oauth2.AuthCodeOption) (*http.Response, []dev.Form) {
		t.Helper()
		page, err := setup.browser.Get(t.Context(), setup.authorizeURL(options...))
		if err != nil {
			t.Fatal(err)
		}
		forms, err := dev.Forms(page)
		if err != nil {
			t.Fatal(err)
		}
		return page, forms
	}

	selectAccount := oauth2.SetAuthURLParam("prompt", "select_account")
	page, forms := loadForms(selectAccount)
	if len(forms) != 2 {
		t.Fatalf("the account chooser has %d forms, want 2: one for another account and one for ana", len(forms))
	}
	chosen, _ := setup.exchange(setup.callbackQuery(setup.browser.Submit(t.Context(), page, forms[1], nil)).Get("code"))
	if chosen.Subject != first.Subject || chosen.AuthTime != first.AuthTime {
		t.Errorf("claims after choosing the account = %+v, want the subject and auth_time of %+v", chosen, first)
	}

	if _, forms := loadForms(selectAccount, oauth2.SetAuthURLParam("max_age", "0")); len(forms) != 1 {
		t.Error("the account chooser offers a session that is older than max_age, want only the login form")
	}

	page, login := loadForms(oauth2.SetAuthURLParam("prompt", "login"))
	forms[1].Fields["request"] = login[0].Fields["request"]
	if arrived, err := setup.browser.Submit(t.Context(), page, forms[1], nil); err != nil ||
		arrived.StatusCode != http.StatusUnauthorized {
		t.Errorf("choosing the account for a prompt=login request: got %v, %v; want status 401", arrived, err)
	}
}

func TestEndSessionSignsOut(t *testing.T) {
	t.Parallel()
	setup := start(t, nil)
	signIn := func() *oauth2.Token {
		_, token := setup.exchange(setup.callbackQuery(setup.browser.SignIn(t.Context(), setup.authorizeURL(), "ana@example.com",
			setup.password("ana@example.com"))).Get("code"))
		return token
	}
	signedOut := func() bool {
		page, err := setup.browser.Get(t.Context(), setup.authorizeURL())
		if err != nil {
			t.Fatal(err)
		}
		return page.Request.URL.Path == "/login"
	}

	token := signIn()
	redirect, err := url.Parse(setup.oauth.RedirectURL)
	if err != nil {
		t.Fatal(err)
	}
	back := "https://" + redirect.Host + "/"
	idToken, _ := token.Extra("id_token").(string)
	page, err := setup.browser.Get(t.Context(), setup.provider.Issuer()+"/end_session?"+
		url.Values{"id_token_hint": {idToken}, "post_logout_redirect_uri": {back}, "state": {"s"}}.Encode())
	if err != nil || page.Request.URL.String() != back+"?state=s" {
		t.Fatalf("URL after end_session = %v (error: %v), want the post-logout redirect URI with the state",
			page.Request.URL, err)
	}

	if !signedOut() {
		t.Error("the browser is still signed in after end_session, want the login form")
	}
	if _, err := setup.oidc.UserInfo(setup.ctx(), oauth2.StaticTokenSource(token)); err == nil {
		t.Error("the access token still works after end_session, want it rejected")
	}

	signIn()
	if page, err = setup.browser.Get(t.Context(), setup.provider.Issuer()+"/end_session"); err != nil ||
		page.Request.URL.Path != "/signed_out" {
		t.Fatalf("URL after end_session without parameters = %v (error: %v), want /signed_out", page.Request.URL, err)
	}
	if !signedOut() {
		t.Error("the browser is still signed in after end_session without parameters, want the login form")
	}

	page, err = setup.browser.Get(t.Context(), setup.provider.Issuer()+"/end_session?"+
		url.Values{"client_id": {"iapmesh"}, "post_logout_redirect_uri": {"https://evil.localhost/"}}.Encode())
	if err != nil || page.StatusCode != http.StatusBadRequest {
		t.Errorf("end_session with a foreign post_logout_redirect_uri: status = %d (error: %v), want 400",
			page.StatusCode, err)
	}
}

func TestCrossSiteLoginPostIsRejected(t *testing.T) {
	t.Parallel()
	setup := start(t, nil)
	page, err := setup.browser.Get(t.Context(), setup.authorizeURL())
	if err != nil {
		t.Fatal(err)
	}
	forms, err := dev.Forms(page)
	if err != nil || len(forms) != 1 {
		t.Fatalf("Forms = %v, %v; want one form", forms, err)
	}

	values := url.Values{"request": {forms[0].Fields["request"]}, "username": {"ana@example.com"},
		"password": {setup.password("ana@example.com")}}
	for _, header := range []http.Header{{"Sec-Fetch-Site": {"cross-site"}},
		{"Origin": {"https://evil.localhost"}}} {
		r, err := http.NewRequestWithContext(t.Context(), http.MethodPost, setup.provider.Issuer()+"/login",
			strings.NewReader(values.Encode()))
		if err != nil {
			t.Fatal(err)
		}
		r.Header = header.Clone()
		r.Header.Set("Content-Type", "application/x-www-form-urlencoded")

		answer, err := setup.client.Do(r)
		if err != nil {
			t.Fatal(err)
		}
		answer.Body.Close()
		if answer.StatusCode != http.StatusForbidden || len(answer.Cookies()) != 0 {
			t.Errorf("POST with %v: got status %d and cookies %v, want 403 and no cookies",
				header, answer.StatusCode, answer.Cookies())
		}
	}
}

func TestLoginPageListsUsersWithoutPasswords(t *testing.T) {
	t.Parallel()
	setup := start(t, nil)
	page, err := setup.browser.Get(t.Context(),
		setup.authorizeURL(oauth2.SetAuthURLParam("login_hint", "bob@example.com")))
	if err != nil {
		t.Fatal(err)
	}

	forms, err := dev.Forms(page)
	if err != nil || len(forms) != 1 || forms[0].Fields["username"] != "bob@example.com" {
		t.Errorf("Forms = %+v, %v; want one form with the hinted username filled in", forms, err)
	}

	body, err := io.ReadAll(page.Body)
	if err != nil {
		t.Fatal(err)
	}
	for _, want := range []string{"Development identity provider", "ana@example.com", "mallory@example.com",
		"engineering", `<label for="password">`} {
		if !strings.Contains(string(body), want) {
			t.Errorf("the page lacks %q", want)
		}
	}

	for _, u := range setup.provider.Users() {
		if len(u.Password) < 16 || strings.Contains(string(body), u.Password) {
			t.Errorf("the password of %s is shorter than 16 characters or appears on the page, want neither", u.Username)
		}
	}

	policy := page.Header.Get("Content-Security-Policy")
	if !strings.Contains(policy, "form-action 'self' https://*.localhost:*;") ||
		strings.Contains(policy, "unsafe") {
		t.Errorf("Content-Security-Policy = %q, want form-action limited to self and *.localhost, and no unsafe source",
			policy)
	}
}

func TestSigningKeyAndPasswordsSurviveRestart(t *testing.T) {
	t.Parallel()
	dir := t.TempDir()
	config := idp.Config{Issuer: "https://127.0.0.1:1", ClientID: "c", ClientSecret: "s", Dir: dir}
	keys := func(p *idp.Provider) string {
		w := httptest.NewRecorder()
		p.Handler().ServeHTTP(w, httptest.NewRequest(http.MethodGet, "https://127.0.0.1:1/keys", nil))
		var set struct{ Keys []map[string]string }
		if err := json.Unmarshal(w.Body.Bytes(), &set); err != nil || len(set.Keys) != 1 || set.Keys[0]["d"] != "" {
			t.Fatalf("JWKS = %s (error: %v), want exactly one public key", w.Body, err)
		}
		return set.Keys[0]["kid"] + set.Keys[0]["n"]
	}

	first, err := idp.New(config)
	if err != nil {
		t.Fatal(err)
	}
	second, err := idp.New(config)
	if err != nil {
		t.Fatal(err)
	}

	if diff := cmp.Diff(first.Users(), second.Users()); diff != "" {
		t.Errorf("users (-first +second):\n%s", diff)
	}
	if keys(first) != keys(second) {
		t.Error("the signing key changed after a restart, want the same key")
	}

	path := filepath.Join(dir, "dev-idp.json")
	if info, err := os.Stat(path); err != nil || info.Mode().Perm() != 0o600 {
		t.Errorf("mode of dev-idp.json = %v (error: %v), want 0600", info.Mode(), err)
	}

	if err := os.WriteFile(path, []byte(`{"signing_key":"damaged"}`), 0o600); err != nil {
		t.Fatal(err)
	}
	if _, err := idp.New(config); !fault.Is(err, fault.Invalid) {
		t.Errorf("New with a damaged state file: got error %v, want Invalid", err)
	}
}

func TestNewRejectsInvalidConfig(t *testing.T) {
	t.Parallel()
	for name, change := range map[string]func(*idp.Config){
		"plain issuer":          func(c *idp.Config) { c.Issuer = "http://127.0.0.1:1" },
		"issuer with a path":    func(c *idp.Config) { c.Issuer += "/x" },
		"no client":             func(c *idp.Config) { c.ClientID = "" },
		"no secret":             func(c *idp.Config) { c.ClientSecret = "" },
		"plain redirect URI":    func(c *idp.Config) { c.RedirectURIs = []string{"http://auth.localhost/"} },
		"redirect URI fragment": func(c *idp.Config) { c.RedirectURIs = []string{"https://auth.localhost/#"} },
		"redirect URI user":     func(c *idp.Config) { c.RedirectURIs = []string{"https://a@auth.localhost/"} },
		"user twice":            func(c *idp.Config) { c.Users = []idp.User{{Username: "a"}, {Username: "a"}} },
		"user without name":     func(c *idp.Config) { c.Users = []idp.User{{}} },
		"subject with a colon":  func(c *idp.Config) { c.Users = []idp.User{{Username: "a", Subject: "b:c"}} },
	} {
		config := idp.Config{Issuer: "https://127.0.0.1:1", ClientID: "c", ClientSecret: "s"}
		change(&config)
		if _, err := idp.New(config); !fault.Is(err, fault.Invalid) {
			t.Errorf("%s: New: got error %v, want Invalid", name, err)
		}
	}
}
