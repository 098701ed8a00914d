package login_test

import (
	"net/url"
	"slices"
	"strings"
	"testing"

	"github.com/iapmesh/iapmesh/node/signin/session"
)

func TestRecheckSendsLoginHint(t *testing.T) {
	t.Parallel()
	const signInName = "ana@example.onmicrosoft.com"

	for name, tc := range map[string]struct{ preset, signInName, want string }{
		"Google gets the subject":        {"google", signInName, "1042"},
		"Entra ID gets the sign-in name": {"entra", signInName, signInName},
		"Entra ID without that name":     {"entra", "", "ana@example.com"},
		"an oversized name":              {"entra", strings.Repeat("a", 300), ""},
		"another provider":               {"okta", signInName, ""},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			mesh := newTestMesh(t)
			provider := mesh.startScriptedProvider()
			provider.claims = func(c map[string]any) {
				c["sub"], c["email"], c["preferred_username"] = "1042", "ana@example.com", tc.signInName
			}
			text := strings.Replace(mesh.yaml(), mesh.idps["dev"].server.URL, provider.server.URL, 1)
			mesh.apply(strings.Replace(text, "name: dev\n", "name: dev\npreset: "+tc.preset+"\n", 1))

			u := mesh.user()
			var hints []string
			u.onRedirect = func(to *url.URL) error {
				if to.Path == "/authorize" {
					hints = append(hints, to.Query().Get("login_hint"))
				}
				return nil
			}
			recheck := func() {
				u.setCookie(mesh.url("eu", "auth", "/"), session.CookieName, "")
				u.setCookie(mesh.url("eu", "billing", "/"), session.CookieName, "")
				mesh.expectSignedIn(u.get(mesh.url("eu", "billing", "/")))
			}

			mesh.expectSignedIn(u.get(mesh.url("eu", "billing", "/")))
			recheck()
			mesh.expectSignedIn(u.get(mesh.url("eu", "billing", "/.iapmesh/sign_in?account=other")))
			recheck()
			u.signOut("billing")
			mesh.expectSignedIn(u.get(mesh.url("eu", "billing", "/")))

			// No hint is sent for the first sign-in, for an account switch, or for the sign-in after a sign-out.
			if want := []string{"", tc.want, "", tc.want, ""}; !slices.Equal(hints, want) {
				t.Errorf("login hints = %q, want %q", hints, want)
			}
		})
	}
}
