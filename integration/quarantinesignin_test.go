package integration_test

import (
	"io"
	"net/http"
	"net/url"
	"strings"
	"testing"

	"golang.org/x/oauth2"

	"github.com/iapmesh/iapmesh/dev"
	"github.com/iapmesh/iapmesh/node/signin/login"
	"github.com/iapmesh/iapmesh/node/signin/session"
	"github.com/iapmesh/iapmesh/node/signin/signins"
	"github.com/iapmesh/iapmesh/testkit/must"
	"github.com/iapmesh/iapmesh/testkit/nodetest"
)

func TestUsersSignInAgainAfterProxyIsQuarantined(t *testing.T) {
	t.Parallel()
	const ana = "ana@example.com"
	mesh := nodetest.Start(t, "eu-west")
	home, edge := mesh.In("eu-west"), mesh.AddNode("edge", "proxy")
	mesh.Eventually("edge serves", func() bool { return edge.Admits(ana, nodetest.EchoHost, "/") })
	confirmation := home.URL(nodetest.SignInHost,
		login.PathCommandLine+"?challenge="+oauth2.S256ChallengeFromVerifier(oauth2.GenerateVerifier()))

	opens := func(b *dev.Browser, address string) *http.Response {
		t.Helper()
		var page *http.Response
		// A quarantine replaces the hand-off secret, which fails the sign-ins that are in progress.
		mesh.Eventually("a sign-in completes", func() bool {
			page = must.Get(b.SignIn(t.Context(), address, ana, mesh.Password(ana)))
			return page.StatusCode != http.StatusBadRequest
		})
		if page.StatusCode != http.StatusOK {
			t.Fatalf("opening %s: %s at %s, want 200", address, page.Status, page.Request.URL)
		}
		return page
	}
	signedInAt := func(r *nodetest.Region) *dev.Browser {
		b := mesh.Browser()
		opens(b, r.URL(nodetest.EchoHost, "/"))
		return b
	}
	confirms := func(b *dev.Browser, page *http.Response) string {
		return string(must.Get(io.ReadAll(must.Get(b.Submit(t.Context(), page, must.Get(dev.Forms(page))[0], nil)).Body)))
	}
	cookie := func(b *dev.Browser, host, name string) string {
		c, _ := b.Cookie(home.URL(host, "/"), name)
		return c.Value
	}

	application, portal, cli := signedInAt(edge), signedInAt(edge), signedInAt(edge)
	// The quarantined proxy may also have seen the renewal secrets of sign-ins at other proxies.
	elsewhere, waiting := signedInAt(home), signedInAt(home)
	openPage := opens(waiting, confirmation)
	token := cookie(cli, nodetest.EchoHost, session.CookieName)
	id, key, _ := strings.Cut(cookie(cli, nodetest.SignInHost, session.RenewalCookie), ".")

	edge.Quarantine()

	opens(application, home.URL(nodetest.EchoHost, "/"))
	opens(portal, home.URL(nodetest.SignInHost, "/"))
	for name, b := range map[string]*dev.Browser{"the quarantined proxy": cli, "another proxy": elsewhere} {
		if text := confirms(b, opens(b, confirmation)); !strings.Contains(text, "Paste this code") {
			t.Errorf("CLI login in a browser that signed in at %s: got %s, want a code", name, text)
		}
	}
	if text := confirms(waiting, openPage); !strings.Contains(text, "Your session has ended") {
		t.Errorf("confirming on a page from before the quarantine: got %s, want a link to sign in again", text)
	}

	if status := home.Status(token, nodetest.EchoHost, "/"); status != http.StatusUnauthorized {
		t.Errorf("request with a token from the quarantined proxy: status = %d, want 401", status)
	}
	resp := must.Get(mesh.Browser().Client.PostForm(home.URL(nodetest.EchoHost, login.PathToken), url.Values{
		"session": {id}, "secret": {signins.RenewalSecret(key, nodetest.EchoHost)}, "statement": {""}}))
	defer resp.Body.Close()
	if resp.StatusCode != http.StatusUnauthorized {
		t.Errorf("token request of a CLI login from before the quarantine: status = %d, want 401", resp.StatusCode)
	}
}
