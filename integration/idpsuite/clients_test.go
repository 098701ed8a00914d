package idpsuite_test

import (
	"encoding/json"
	"html"
	"net/http"
	"net/url"
	"regexp"
	"strings"

	"golang.org/x/oauth2"

	"github.com/iapmesh/iapmesh/dev"
	"github.com/iapmesh/iapmesh/internal/page"
	"github.com/iapmesh/iapmesh/node/signin/login"
	"github.com/iapmesh/iapmesh/node/signin/session"
	"github.com/iapmesh/iapmesh/node/signin/signins"
	"github.com/iapmesh/iapmesh/testkit/must"
	"github.com/iapmesh/iapmesh/testkit/nodetest"
)

// open navigates to an address, and signs in if the provider asks.
func (u *user) open(address string) (status int, text string) {
	u.c.t.Helper()
	return u.follow(u.browser.Get(u.c.t.Context(), address))
}

// submit sends the last form of the current page.
func (u *user) submit(fields map[string]string) (status int, text string) {
	u.c.t.Helper()
	forms := must.Get(dev.Forms(u.page))
	if len(forms) == 0 {
		u.c.t.Fatalf("%s: the page has no form: %s", u, u.c.lastPage)
	}
	return u.follow(u.browser.Submit(u.c.t.Context(), u.page, forms[len(forms)-1], fields))
}

func (u *user) isDenied(route string) bool {
	u.c.t.Helper()
	status, _ := u.visit(route)
	return status == http.StatusForbidden
}

// hasSession reports whether the browser's current cookies work without a visit to the provider.
func (u *user) hasSession() bool {
	u.c.t.Helper()
	return u.served("any", u.browser.Client.Jar.Cookies(u.address("any")))
}

func (u *user) renewalCookie() *http.Cookie {
	u.c.t.Helper()
	cookie, ok := u.browser.Cookie(u.address("any").String(), session.RenewalCookie)
	if !ok {
		u.c.t.Fatalf("%s: the browser has no renewal cookie", u)
	}
	return cookie
}

// renews reports whether the browser can get a new token. Unlike a page load, it waits for a recheck that is
// due, so a simulated clock cannot run ahead of the provider's response.
func (u *user) renews() bool {
	u.c.t.Helper()
	return u.served("any", []*http.Cookie{u.renewalCookie()})
}

// opensConsole starts a new console session.
func (u *user) opensConsole() bool {
	u.c.t.Helper()
	status, text := u.open(u.c.mesh.In(region).Console("/sign-in?rd=/sessions"))
	if u.page.Header.Get(page.ResponseHeader) == "signed_out" { // after a sign-out, a sign-in takes a click
		_, link, _ := strings.Cut(text, `href="`)
		link, _, _ = strings.Cut(link, `"`)
		status, _ = u.open(u.c.mesh.In(region).Console(html.UnescapeString(link)))
	}
	return status == http.StatusOK && u.page.Request.URL.Path == "/sessions"
}

// hasConsole reports whether the console opens without a new sign-in.
func (u *user) hasConsole() bool {
	u.c.t.Helper()
	client := *u.browser.Client
	client.CheckRedirect = func(*http.Request, []*http.Request) error { return http.ErrUseLastResponse }

	resp, err := client.Get(u.c.mesh.In(region).Console("/sessions"))
	must.Do(u.c.t, err)
	defer resp.Body.Close()
	return resp.StatusCode == http.StatusOK
}

// cliLogin makes the requests of "iapmesh login --no-browser" and "iapmesh token".
type cliLogin struct {
	u   *user
	key login.CommandLineKey
}

var shownCode = regexp.MustCompile(`<code id="copy">([^<@]+)@`)

func (u *user) loginCLI() *cliLogin {
	u.c.t.Helper()
	verifier := oauth2.GenerateVerifier()
	_, text := u.open(u.c.mesh.In(region).URL(nodetest.EchoHost,
		login.PathCommandLine+"?challenge="+oauth2.S256ChallengeFromVerifier(verifier)))

	// The test mesh also has the provider "dev", so a new sign-in begins with a choice.
	choice := regexp.MustCompile(`href="([^"]+)">Sign in with ` + u.idp.traits().name + `<`)
	if link := choice.FindStringSubmatch(text); link != nil {
		u.open(html.UnescapeString(link[1]))
	}

	_, text = u.submit(nil)
	code := shownCode.FindStringSubmatch(text)
	if code == nil {
		u.c.t.Fatalf("%s: the page has no code for the CLI: %s", u, text)
	}

	key, ok := postForm[login.CommandLineKey](u, nodetest.SignInHost, login.PathCode,
		url.Values{"code": {code[1]}, "verifier": {verifier}})
	if !ok {
		u.c.t.Fatalf("%s: exchanging the CLI login code was refused, want success", u)
	}
	return &cliLogin{u: u, key: key}
}

// works reports whether the CLI gets a new token that opens the application.
func (c *cliLogin) works() bool {
	c.u.c.t.Helper()
	token, ok := postForm[login.HostToken](c.u, nodetest.EchoHost, login.PathToken,
		url.Values{"session": {c.key.Session}, "secret": {signins.RenewalSecret(c.key.Key, nodetest.EchoHost)}})
	if !ok {
		return false
	}

	r := must.Get(http.NewRequestWithContext(c.u.c.t.Context(), http.MethodGet, c.u.address("any").String(), nil))
	r.Header.Set("Authorization", "Bearer "+token.Token)
	resp, err := c.u.browser.Client.Transport.RoundTrip(r)
	must.Do(c.u.c.t, err)
	defer resp.Body.Close()
	return resp.StatusCode == http.StatusOK
}

// postForm sends a form without cookies, and decodes the response. ok is false if the mesh refuses the user.
func postForm[T any](u *user, host, path string, form url.Values) (result T, ok bool) {
	t := u.c.t
	t.Helper()
	r := must.Get(http.NewRequestWithContext(t.Context(), http.MethodPost, u.c.mesh.In(region).URL(host, path),
		strings.NewReader(form.Encode())))
	r.Header.Set("Content-Type", "application/x-www-form-urlencoded")

	resp, err := u.browser.Client.Transport.RoundTrip(r)
	must.Do(t, err)
	defer resp.Body.Close()

	switch resp.StatusCode {
	case http.StatusOK:
		must.Do(t, json.NewDecoder(resp.Body).Decode(&result))
	case http.StatusUnauthorized, http.StatusForbidden:
	default:
		t.Fatalf("%s: POST %s: got %s, want 200, 401 or 403", u, path, resp.Status)
	}
	return result, resp.StatusCode == http.StatusOK
}
