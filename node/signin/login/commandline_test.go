package login_test

import (
	"encoding/json"
	"net/http"
	"net/url"
	"strings"
	"testing"

	"golang.org/x/oauth2"

	"github.com/iapmesh/iapmesh/dev"
	"github.com/iapmesh/iapmesh/internal/identity"
	"github.com/iapmesh/iapmesh/internal/page"
	"github.com/iapmesh/iapmesh/node/signin/login"
	"github.com/iapmesh/iapmesh/node/signin/session"
	"github.com/iapmesh/iapmesh/node/signin/signins"
	"github.com/iapmesh/iapmesh/node/state"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

const (
	programPort  = "40404"
	programState = "ABCDEFGHIJKLMNOPQRSTUVWXYZ"
)

func commandLinePath(challenge string) string {
	return login.PathCommandLine + "?" + url.Values{"port": {programPort}, "state": {programState},
		"challenge": {challenge}}.Encode()
}

// keepSignIn stores ana's sign-in in the fake leader.
func (mesh *testMesh) keepSignIn() {
	mesh.leader.signIn.Store(&iapmeshv1.SignIn{SignedInAt: state.Stamp(mesh.now()),
		Revision: state.RevisionProto(mesh.at),
		Identity: signins.IdentityProto(identity.Identity{Subject: "dev/ana"})})
}

// confirmation signs ana in, starts a CLI sign-in at an application's host, and returns the confirmation
// page and its form.
func (u *user) confirmation(verifier string) (*http.Response, dev.Form) {
	u.mesh.t.Helper()
	u.mesh.expectSignedIn(u.signIn(u.mesh.url("eu", "billing", "/"), ana))
	page := u.get(u.mesh.url("eu", "billing", commandLinePath(oauth2.S256ChallengeFromVerifier(verifier))))
	u.mesh.expectPage(page, http.StatusOK, ana)
	forms, err := dev.Forms(page)
	if err != nil || len(forms) != 1 {
		u.mesh.t.Fatalf("confirmation page %s has %d forms (error %v), want 1", page.Request.URL, len(forms), err)
	}
	return page, forms[0]
}

// programCode confirms a CLI sign-in and returns the query parameters that the browser delivers to the
// CLI's loopback listener.
func (u *user) programCode(verifier string) url.Values {
	u.mesh.t.Helper()
	page, form := u.confirmation(verifier)
	if policy := page.Header.Get("Content-Security-Policy"); !strings.Contains(policy,
		"form-action 'self' http://127.0.0.1:"+programPort+";") {
		u.mesh.t.Errorf("Content-Security-Policy = %q, want form-action to allow the CLI's loopback address", policy)
	}

	u.stopAt("/")
	defer u.followRedirects()
	page, err := u.Submit(u.mesh.t.Context(), page, form, nil)
	if err != nil {
		u.mesh.t.Fatal(err)
	}

	to, err := page.Location()
	if err != nil || to.Host != "127.0.0.1:"+programPort || to.Scheme != "http" {
		u.mesh.t.Fatalf("the confirmation returned %s with location %v (error %v), want a redirect to the CLI's loopback address",
			page.Status, to, err)
	}
	return to.Query()
}

// post submits a form without cookies, as the CLI does, and returns the status. If the status is 200, it
// decodes the JSON response into the last argument.
func (mesh *testMesh) post(region, host, path string, form url.Values, into any) int {
	mesh.t.Helper()
	r, err := http.NewRequestWithContext(mesh.t.Context(), http.MethodPost, mesh.url(region, host, path),
		strings.NewReader(form.Encode()))
	if err != nil {
		mesh.t.Fatal(err)
	}
	r.Header.Set("Content-Type", "application/x-www-form-urlencoded")

	resp, err := mesh.user().Client.Do(r)
	if err != nil {
		mesh.t.Fatal(err)
	}
	defer resp.Body.Close()
	if resp.StatusCode == http.StatusOK {
		if err := json.NewDecoder(resp.Body).Decode(into); err != nil {
			mesh.t.Fatal(err)
		}
	}
	return resp.StatusCode
}

func TestCLILoginReusesBrowserSignIn(t *testing.T) {
	t.Parallel()
	mesh := newTestMesh(t)
	mesh.keepSignIn()
	mesh.leader.late.Store(2)

	u := mesh.user()
	verifier := oauth2.GenerateVerifier()
	brought := u.programCode(verifier)
	if brought.Get("state") != programState || brought.Get("host") != "auth.localhost:"+mesh.port("eu") {
		t.Errorf("parameters delivered to the CLI = %v, want the CLI's state and the sign-in host", brought)
	}

	own, _ := u.Cookie(mesh.url("eu", "auth", "/"), session.RenewalCookie)
	var key login.CommandLineKey
	status := mesh.post("us", "auth", login.PathCode, url.Values{"code": {brought.Get("code")},
		"verifier": {verifier}}, &key) // any node can redeem the code
	if status != http.StatusOK || key.Session+"."+key.Key != own.Value {
		t.Fatalf("redeeming the code: status = %d, want 200 with the session and key from the browser's renewal cookie",
			status)
	}

	for host, want := range map[string]int{"billing": http.StatusOK, "wiki.docs": http.StatusOK,
		"auth": http.StatusOK, "wiki.shop": http.StatusNotFound} {
		var token login.HostToken
		status = mesh.post("eu", host, login.PathToken, url.Values{"session": {key.Session},
			"secret": {signins.RenewalSecret(key.Key, host+".localhost")}}, &token)
		if status != want {
			t.Errorf("token request at host %s: status = %d, want %d", host, status, want)
		}
		if want != http.StatusOK {
			continue
		}

		s, err := session.NewVerifier(session.Config{Now: mesh.now}).Identify(mesh.views.Load(), token.Token)
		if err != nil || s.ID != key.Session || s.Host != host+".localhost" || s.Identity.Subject != "dev/ana" ||
			!token.Expires.Equal(s.Expires) {
			t.Errorf("the token for host %s identifies session %+v (error %v), want ana's CLI session for that host, with the same expiry",
				host, s, err)
		}
	}

	records := mesh.auditLog.all()
	if last := records[len(records)-1]; last.Detail["by"] != "command line" || last.Actor.SessionID != key.Session {
		t.Errorf("last audit record = %+v, want a sign-in by \"command line\" for the CLI's session", last)
	}
}

func TestCLICodeIsSingleUseAndBoundToVerifier(t *testing.T) {
	t.Parallel()
	mesh := newTestMesh(t)
	mesh.stopClock()
	mesh.keepSignIn()

	verifier := oauth2.GenerateVerifier()
	code := mesh.user().programCode(verifier).Get("code")
	ticket, err := url.Parse(mesh.user().ticketURL(mesh.url("eu", "billing", "/"), ana))
	if err != nil {
		t.Fatal(err)
	}

	redeem := func(host, code, verifier string) int {
		t.Helper()
		return mesh.post("eu", host, login.PathCode, url.Values{"code": {code}, "verifier": {verifier}},
			new(login.CommandLineKey))
	}

	for _, tc := range []struct {
		name, host, code, verifier string
		want                       int
	}{
		{"stolen, without the verifier", "auth", code, "", http.StatusUnauthorized},
		{"stolen, with another verifier", "auth", code, oauth2.GenerateVerifier(), http.StatusUnauthorized},
		{"at an application's host", "billing", code, verifier, http.StatusMethodNotAllowed},
		{"a ticket", "auth", ticket.Query().Get("ticket"), verifier, http.StatusUnauthorized},
		{"too long", "auth", strings.Repeat("A", 1<<20), verifier, http.StatusUnauthorized},
		{"right", "auth", code, verifier, http.StatusOK},
		{"used twice", "auth", code, verifier, http.StatusUnauthorized},
	} {
		if got := redeem(tc.host, tc.code, tc.verifier); got != tc.want {
			t.Errorf("redeeming the code (%s): status = %d, want %d", tc.name, got, tc.want)
		}
	}

	late := mesh.user().programCode(verifier).Get("code")
	mesh.clock.Add(61)
	if got := redeem("auth", late, verifier); got != http.StatusUnauthorized {
		t.Errorf("redeeming the code after 61s: status = %d, want 401", got)
	}
}

// When the CLI runs on a machine without a browser, the user copies the code from the page to the terminal.
func TestCLILoginWithoutBrowserShowsCodeToCopy(t *testing.T) {
	t.Parallel()
	mesh := newTestMesh(t)
	mesh.stopClock()
	mesh.keepSignIn()
	u := mesh.user()
	mesh.expectSignedIn(u.signIn(mesh.url("eu", "billing", "/"), ana))
	verifier := oauth2.GenerateVerifier()

	show := func() (code, host string) {
		t.Helper()
		page := u.get(mesh.url("eu", "billing", login.PathCommandLine+"?challenge="+
			oauth2.S256ChallengeFromVerifier(verifier)))
		forms, err := dev.Forms(page)
		if err != nil || len(forms) != 1 {
			t.Fatalf("the confirmation page has %d forms (error %v), want 1", len(forms), err)
		}
		if page, err = u.Submit(t.Context(), page, forms[0], nil); err != nil {
			t.Fatal(err)
		}

		mesh.expectPage(page, http.StatusOK, "Do not share it with anyone")
		_, text, _ := strings.Cut(body(t, page), `<code id="copy">`)
		text, _, _ = strings.Cut(text, "</code>")
		if len(text) > 250 {
			t.Errorf("the code has %d characters, want at most 250 so that it is easy to copy", len(text))
		}
		code, host, _ = strings.Cut(text, "@")
		return code, host
	}

	redeem := func(code, verifier string) int {
		return mesh.post("us", "auth", login.PathCode, url.Values{"code": {code}, "verifier": {verifier}},
			new(login.CommandLineKey))
	}

	code, host := show()
	if host != "auth.localhost:"+mesh.port("eu") {
		t.Errorf("the code names the host %s, want the sign-in host", host)
	}

	mesh.clock.Add(170)
	for _, tc := range []struct {
		name, verifier string
		want           int
	}{
		{"seen by others", oauth2.GenerateVerifier(), http.StatusUnauthorized},
		{"right", verifier, http.StatusOK},
		{"used twice", verifier, http.StatusUnauthorized},
	} {
		if got := redeem(code, tc.verifier); got != tc.want {
			t.Errorf("redeeming the code (%s): status = %d, want %d", tc.name, got, tc.want)
		}
	}

	verifier = oauth2.GenerateVerifier()
	code, _ = show()
	mesh.clock.Add(181)
	if got := redeem(code, verifier); got != http.StatusUnauthorized {
		t.Errorf("redeeming the code after 181s: status = %d, want 401", got)
	}
}

func TestCLIConfirmationRejectsCrossOriginAndMalformedRequests(t *testing.T) {
	t.Parallel()
	mesh := newTestMesh(t)
	mesh.keepSignIn()
	u := mesh.user()
	page, _ := u.confirmation(oauth2.GenerateVerifier())
	u.stopAt("/")

	for name, headers := range map[string]map[string]string{
		"another site":          {"Sec-Fetch-Site": "cross-site", "Origin": "https://evil.example.com"},
		"an application's page": {"Sec-Fetch-Site": "same-site", "Origin": mesh.url("eu", "billing", "")},
		"not said from where":   {},
	} {
		r, err := http.NewRequestWithContext(t.Context(), http.MethodPost, page.Request.URL.String(), nil)
		if err != nil {
			t.Fatal(err)
		}
		for name, value := range headers {
			r.Header.Set(name, value)
		}

		resp, err := u.Client.Do(r)
		if err != nil {
			t.Fatal(err)
		}
		resp.Body.Close()
		if resp.StatusCode != http.StatusForbidden || resp.Header.Get("Location") != "" {
			t.Errorf("confirmation from %s: got %s with Location %q, want 403 without a redirect",
				name, resp.Status, resp.Header.Get("Location"))
		}
	}

	challenge := oauth2.S256ChallengeFromVerifier(oauth2.GenerateVerifier())
	for name, path := range map[string]string{
		"a system port":     strings.Replace(commandLinePath(challenge), programPort, "80", 1),
		"another host":      strings.Replace(commandLinePath(challenge), programPort, "1%40evil.example.com", 1),
		"no challenge":      commandLinePath(""),
		"a short challenge": commandLinePath(challenge[:20]),
		"no port":           strings.Replace(commandLinePath(challenge), programPort, "", 1),
		"no state":          strings.Replace(commandLinePath(challenge), programState, "", 1),
	} {
		if page := u.get(mesh.url("eu", "auth", path)); page.StatusCode != http.StatusBadRequest {
			t.Errorf("CLI sign-in URL with %s: status = %s, want 400", name, page.Status)
		}
	}
}

func TestTokenEndpointDoesNotAcceptBrowserCookies(t *testing.T) {
	t.Parallel()
	mesh := newTestMesh(t)
	mesh.keepSignIn()
	u := mesh.user()
	mesh.expectSignedIn(u.signIn(mesh.url("eu", "billing", "/"), ana))

	r, err := http.NewRequestWithContext(t.Context(), http.MethodPost, mesh.url("eu", "billing", login.PathToken), nil)
	if err != nil {
		t.Fatal(err)
	}
	r.Header.Set("Sec-Fetch-Site", "same-origin")

	resp, err := u.Client.Do(r)
	if err != nil {
		t.Fatal(err)
	}
	resp.Body.Close()
	if resp.StatusCode != http.StatusBadRequest {
		t.Errorf("same-origin token request with only cookies: status = %s, want 400", resp.Status)
	}
}

func TestSignOutHeaderReportsLocalOnlySignOutWithoutLeader(t *testing.T) {
	t.Parallel()
	for _, noLeader := range []bool{false, true} {
		mesh := newTestMesh(t)
		u := mesh.user()
		mesh.expectSignedIn(u.signIn(mesh.url("eu", "billing", "/"), ana))

		mesh.leader.noLeader.Store(noLeader)
		u.stopAt(signOutPath + "/complete")
		if got := u.signOut("billing").Header.Get(page.ResponseHeader) == login.SignedOutHere; got != noLeader {
			t.Errorf("leader unavailable = %v, but response header reports a local-only sign-out = %v, want them equal",
				noLeader, got)
		}
	}
}
