package login_test

import (
	"net/url"
	"strings"
	"testing"
)

// In each case, the fake provider sends the discovery document and claims that the real provider's
// documentation describes.
func TestPresetSetsScopesGroupsClaimAndSignOutURL(t *testing.T) {
	t.Parallel()
	for name, test := range map[string]struct {
		preset    string
		discovery map[string]any
		claims    map[string]any
		scope     string
		signOut   string // text that the sign-out redirect must contain; if empty, there must be no redirect
	}{
		"Okta's own server": {"okta", map[string]any{"scopes_supported": []string{"openid", "groups"}},
			map[string]any{"groups": []string{"eng"}}, "openid email profile groups", ""},
		"a custom server of Okta": {"okta", map[string]any{"scopes_supported": []string{"openid", "email"}},
			map[string]any{"groups": []string{"eng"}}, "openid email profile", ""},
		"Keycloak": {"keycloak", nil, map[string]any{"realm_access": map[string]any{"roles": []string{"eng"}}},
			"openid email profile", ""},
		"an old tenant of Auth0": {"auth0", nil, map[string]any{"https://iapmesh/groups": []string{"eng"}},
			"openid email profile", "/oidc/logout"},
		"a new tenant of Auth0": {"auth0", map[string]any{"end_session_endpoint": "https://127.0.0.1/end"},
			map[string]any{"https://iapmesh/groups": []string{"eng"}}, "openid email profile", "https://127.0.0.1/end"},
		"Dex":      {"dex", nil, map[string]any{"groups": []string{"eng"}}, "openid email profile groups", ""},
		"Authelia": {"authelia", nil, map[string]any{"groups": []string{"eng"}}, "openid email profile groups", ""},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			mesh := newTestMesh(t)
			e := mesh.startScriptedProvider()
			e.discovery = func(d map[string]any) {
				for key, value := range test.discovery {
					d[key] = value
				}
			}
			e.claims = func(c map[string]any) {
				for key, value := range test.claims {
					c[key] = value
				}
			}

			text := strings.Replace(mesh.yaml(), mesh.idps["dev"].server.URL, e.server.URL, 1)
			text = strings.Replace(text, "  scopes: [openid, email, profile, groups]\n", "", 1)
			text = strings.Replace(text, "name: dev\n", "name: dev\npreset: "+test.preset+"\n", 1)
			mesh.apply(strings.Replace(text, "dev/engineering", "dev/eng", 1))

			u, scope := mesh.user(), ""
			u.onRedirect = func(to *url.URL) error {
				if to.Path == "/authorize" {
					scope = to.Query().Get("scope")
				}
				return nil
			}
			if got := mesh.expectSignedIn(u.get(mesh.url("eu", "billing", "/"))); !got.Allowed || scope != test.scope {
				t.Errorf("identity = %+v with requested scope %q, want access allowed and scope %q", got, scope, test.scope)
			}

			to := refreshTarget(u.signOut("billing"))
			if want := test.signOut; want == "" && to != "" || !strings.Contains(to, want) {
				t.Errorf("sign-out redirects to %q, want it to contain %q (no redirect if that is empty)", to, want)
			}
		})
	}
}
