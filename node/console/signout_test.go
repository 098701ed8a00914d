package console_test

import (
	"html"
	"net/http"
	"regexp"
	"slices"
	"strings"
	"testing"

	"github.com/iapmesh/iapmesh/node/signin/adminsession"
	"github.com/iapmesh/iapmesh/testkit/nodetest"
	"github.com/iapmesh/iapmesh/testkit/tier"
)

const cliLoginPath = adminsession.PathLogin + "?key=u-aaaaaaaaaaaaaaaa"

var buttonPattern = regexp.MustCompile(`<a class="button" [^>]*href="(/sign-in[^"]*)"`)

// signInButton returns the target of the page's sign-in button.
func (p consolePage) signInButton(t *testing.T) string {
	t.Helper()
	found := buttonPattern.FindStringSubmatch(p.html)
	if found == nil {
		t.Fatalf("the page at %s has no sign-in button: %s: %s", p.Request.URL, p.Status, p.text)
	}
	return html.UnescapeString(found[1])
}

// opens navigates to a console path or a full URL, and follows redirects.
func (a *consoleUser) opens(address string) consolePage {
	a.t.Helper()
	if strings.HasPrefix(address, "/") {
		address = a.at.Console(address)
	}
	return a.read(a.browser.Get(a.t.Context(), address))
}

// The scripted provider ignores prompts, and signs the user in at once.
func TestSignInAfterSignOutTakesClick(t *testing.T) {
	t.Parallel()
	tier.Long(t)
	mesh := nodetest.StartWithConsole(t, "eu-west")
	provider, west := useScriptedProvider(mesh), mesh.In("eu-west")

	for name, signOut := range map[string]func(*consoleUser){
		"the button": func(a *consoleUser) { a.posts("/sign-out") },
		"the button, after the session ended": func(a *consoleUser) {
			a.withSession("ended").posts("/sign-out")
		},
		"the page, after the session ended": func(a *consoleUser) {
			a.withSession("ended").sees("/sign-out", "You are not signed in")
		},
	} {
		t.Run(name, func(t *testing.T) {
			a := signedOutUser(t, mesh, west)
			a.opens("/keys")

			// The history has the button of an earlier sign-out, a CLI login and an unfinished sign-in.
			usedButton := a.posts("/sign-out").signInButton(t)
			a.opens(usedButton)
			if !a.isSignedIn() {
				t.Fatal("the button on the sign-out page did not sign the user in")
			}
			a.opens(cliLoginPath)
			atProvider := a.get("/sign-in").Header.Get("Location")

			signOut(a)
			a.opens(atProvider).signInButton(t)

			provider.setScript(providerScript{})
			for _, path := range []string{"/", "/keys", "/audit?user=a", "/sign-in", "/sign-in?rd=/keys",
				"/sign-in?rd=/keys&provider=dev&account=other", usedButton, cliLoginPath} {
				a.opens(path).signInButton(t)
			}
			if got := provider.receivedPrompts(); len(got) > 0 || a.isSignedIn() {
				t.Fatalf("without a click, the provider received %d requests and signed in = %t; want neither",
					len(got), a.isSignedIn())
			}

			page := a.opens(a.opens(cliLoginPath).signInButton(t))
			if page.StatusCode != http.StatusOK || page.Request.URL.RequestURI() != cliLoginPath {
				t.Errorf("the CLI login ended with %s at %s, want its confirmation", page.Status, page.Request.URL)
			}

			// A CLI login does not undo the sign-out, so the console still shows the button.
			page = a.opens(a.opens("/keys").signInButton(t))
			if page.StatusCode != http.StatusOK || page.Request.URL.Path != "/keys" {
				t.Errorf("the sign-in ended with %s at %s, want 200 at /keys", page.Status, page.Request.URL)
			}

			a.withSession("ended").opens("/keys") // a session that merely ends is renewed silently again
			want := []string{"select_account", "select_account", ""}
			if got := provider.receivedPrompts(); !slices.Equal(got, want) {
				t.Errorf("the provider received the prompts %q, want %q", got, want)
			}
		})
	}
}
