package login_test

import (
	"net/http"
	"strings"
	"testing"

	"github.com/iapmesh/iapmesh/node/resource"
)

const consoleLink = `href="https://console.example.com:8443/sign-out"`

func (mesh *testMesh) makeOwner(entry string) {
	mesh.config.Settings.Console = resource.Console{Hosts: []string{"console.example.com"}, Owners: []string{entry}}
}

func TestSignOutPageLinksAdministratorsToConsoleSignOut(t *testing.T) {
	t.Parallel()
	for name, tc := range map[string]struct {
		atSignIn, atSignOut string
		port                int
		link                string
	}{
		"group":        {"dev/engineering", "dev/engineering", 0, consoleLink},
		"email":        {"email:dev/" + ana, "email:dev/" + ana, 0, consoleLink},
		"new role":     {"dev/other", "dev/engineering", 0, consoleLink},
		"console.port": {"dev/engineering", "dev/engineering", 443, "https://console.example.com/sign-out"},
		"no role":      {"dev/other", "dev/other", 0, ""},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			mesh := newTestMesh(t)
			u := mesh.user()
			mesh.makeOwner(tc.atSignIn)
			mesh.expectSignedIn(u.signIn(mesh.url("eu", "billing", "/"), ana))
			mesh.makeOwner(tc.atSignOut)
			mesh.config.Settings.Console.Port = tc.port

			leaving, admin := u.signOut("billing"), tc.link != ""
			if refresh := leaving.Header.Get("Refresh"); strings.HasPrefix(refresh, "0;") == admin {
				t.Errorf("Refresh header = %.10q, want a delay only if the user is an administrator", refresh)
			}
			for _, page := range []*http.Response{leaving, u.get(refreshTarget(leaving))} {
				_, text, _ := strings.Cut(body(t, page), "<body>")
				if strings.Contains(text, "console") != admin || !strings.Contains(text, tc.link) {
					t.Errorf("want the link %q, and the console mentioned only to administrators; page: %s", tc.link, text)
				}
			}
		})
	}
}

func TestSAMLLogoutLinksAdministratorsToConsoleSignOut(t *testing.T) {
	t.Parallel()
	mesh := newTestMesh(t)
	p := mesh.samlProvider("")
	mesh.makeOwner("corp/hr")
	p.leaderReturns()
	u := mesh.user()
	mesh.expectSignedIn(u.form(p.answer(u, mesh.url("eu", "billing.shop", "/")), nil))

	page := u.get(p.server.URL + "/logout")
	mesh.expectPage(page, http.StatusOK, consoleLink)
	if page = u.get(refreshTarget(page)); page.StatusCode != http.StatusOK {
		t.Errorf("the provider did not accept the confirmation: %s", body(t, page))
	}
}
