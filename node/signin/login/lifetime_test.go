package login_test

import (
	"net/http"
	"net/url"
	"strings"
	"testing"
	"time"

	"golang.org/x/oauth2"

	"github.com/iapmesh/iapmesh/dev"
	"github.com/iapmesh/iapmesh/internal/identity"
	"github.com/iapmesh/iapmesh/node/signin/login"
	"github.com/iapmesh/iapmesh/node/signin/session"
)

// confirmLogin submits the confirmation page, and does not follow a redirect to the CLI.
func (u *user) confirmLogin(page *http.Response) *http.Response {
	u.mesh.t.Helper()
	forms, err := dev.Forms(page)
	if err != nil || len(forms) != 1 {
		u.mesh.t.Fatalf("the confirmation page has %d forms (error %v), want 1", len(forms), err)
	}

	u.stopAt("/")
	defer u.followRedirects()
	page, err = u.Submit(u.mesh.t.Context(), page, forms[0], nil)
	if err != nil {
		u.mesh.t.Fatal(err)
	}
	return page
}

func TestCLILoginGetsItsFullLifetime(t *testing.T) {
	t.Parallel()
	for name, tc := range map[string]struct {
		age, want             time.Duration
		refresh, pasted, down bool
		query                 string
	}{
		"loopback":          {age: 29 * time.Minute, want: 30 * time.Minute},
		"pasted code":       {age: time.Minute, want: 30 * time.Minute, pasted: true},
		"just signed in":    {age: time.Second, want: 30*time.Minute - time.Second},
		"provider is down":  {age: 20 * time.Minute, want: 10 * time.Minute, down: true},
		"redirected once":   {age: time.Minute, want: 29 * time.Minute, query: "&renewed=1"},
		"refreshable, new":  {age: time.Minute, want: 59 * time.Minute, refresh: true},
		"refreshable, aged": {age: 4 * time.Minute, want: time.Hour, refresh: true},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			mesh := newTestMesh(t)
			e, u := mesh.startScriptedProvider(), mesh.user()
			mesh.apply(strings.NewReplacer("regions:", "session: {max: 1h}\nregions:",
				mesh.idps["dev"].server.URL, e.server.URL).Replace(mesh.yaml()))
			if tc.refresh {
				e.refreshToken = "r"
			}
			mesh.keepSignIn()
			mesh.expectSignedIn(u.get(mesh.url("eu", "billing", "/")))
			mesh.clock.Add(int64(tc.age / time.Second))
			if tc.down {
				e.server.Close()
			}

			verifier := oauth2.GenerateVerifier()
			path := commandLinePath(oauth2.S256ChallengeFromVerifier(verifier))
			if tc.pasted {
				path, _, _ = strings.Cut(path, "&") // keep only the challenge parameter
			}
			want := mesh.now().Add(tc.want).Truncate(time.Second)
			page := u.get(mesh.url("eu", "auth", path+tc.query))
			mesh.expectPage(page, http.StatusOK, want.UTC().Format("15:04"))

			page = u.confirmLogin(page)
			_, code, _ := strings.Cut(body(t, page), `<code id="copy">`)
			code, _, _ = strings.Cut(code, "@")
			if to, err := page.Location(); err == nil {
				code = to.Query().Get("code")
			}
			var got struct{ Expires time.Time }
			mesh.post("us", "auth", login.PathCode, url.Values{"code": {code}, "verifier": {verifier}}, &got)
			if !got.Expires.Equal(want) {
				t.Errorf("the login expires at %v, want %v", got.Expires, want)
			}
		})
	}
}

func TestCLILoginKeepsStepUpAndEarlierSession(t *testing.T) {
	t.Parallel()
	mesh := newTestMesh(t)
	e, u := mesh.startScriptedProvider(), mesh.user()
	e.claims = func(c map[string]any) {
		c["amr"] = []string{"pwd"}
		if <-e.prompts == "login" {
			c["amr"], c["acr"], c["auth_time"] = []string{"mfa"}, "phr", mesh.now().Unix()
		}
	}
	e.answer = func(w http.ResponseWriter) bool { // rejects the node's outage probe, which comes without an authorization request
		if len(e.prompts) == 0 {
			w.WriteHeader(http.StatusBadRequest)
		}
		return len(e.prompts) == 0
	}

	address := mesh.url("eu", "auth", commandLinePath(oauth2.S256ChallengeFromVerifier("v")))
	open := func(query string) string {
		mesh.expectPage(u.get(address+query), http.StatusOK, "Sign in to the CLI?")
		cookie, _ := u.Cookie(address, session.CookieName)
		return cookie.Value
	}

	mesh.expectSignedIn(u.get(mesh.url("eu", "billing", "/")))
	first := open("&" + identity.StepUpParameter + "=mfa")
	mesh.clock.Add(10 * 60)
	second := open("")
	if second == first {
		t.Error("the session cookie is unchanged after 10 minutes, want a new step-up instead of the old one")
	}

	for _, token := range []string{first, second} {
		s, err := session.NewVerifier(session.Config{Now: mesh.now}).Identify(mesh.views.Load(), token)
		if err != nil || !s.Identity.HasMFA() || len(s.Identity.ACR) == 0 {
			t.Errorf("session = %+v (error %v), want a valid session with MFA and an ACR", s, err)
		}
	}
}

func TestStaleCLIConfirmationPageIsRejected(t *testing.T) {
	t.Parallel()
	mesh := newTestMesh(t)
	mesh.startScriptedProvider()
	u := mesh.user()
	mesh.expectSignedIn(u.get(mesh.url("eu", "billing", "/")))
	page := u.get(mesh.url("eu", "auth", commandLinePath(oauth2.S256ChallengeFromVerifier("v"))))

	mesh.clock.Add(29 * 60)
	mesh.expectPage(u.confirmLogin(page), http.StatusBadRequest, "open for too long")
}
