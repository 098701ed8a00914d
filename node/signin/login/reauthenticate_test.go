package login_test

import (
	"net/http"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/iapmesh/iapmesh/cluster/store"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node/signin/offline"
	"github.com/iapmesh/iapmesh/node/state"
)

func TestRevokedUserMustReauthenticate(t *testing.T) {
	t.Parallel()
	const day = 24 * time.Hour
	for name, tc := range map[string]struct {
		revoked      time.Duration   // how long ago the user was revoked
		times        []time.Duration // the age of auth_time in each successive ID token; 0 omits the claim
		wantSignedIn bool
	}{
		"authenticated since":     {time.Hour, []time.Duration{time.Minute}, true},
		"gives credentials":       {time.Hour, []time.Duration{day, time.Second}, true},
		"auth_time only if asked": {time.Hour, []time.Duration{0, time.Second}, true},
		"ignores the request":     {29 * day, []time.Duration{30 * day, 30 * day}, false},
		"only iat":                {time.Hour, []time.Duration{0, 0}, false},
		"in the future":           {time.Hour, []time.Duration{-day, -day}, false},
		"after 30 days":           {31 * day, []time.Duration{0}, true},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			mesh := newTestMesh(t)
			e := mesh.startScriptedProvider()
			e.claims = func(c map[string]any) {
				if ago := tc.times[min(len(e.prompts), len(tc.times))-1]; ago != 0 {
					c["auth_time"] = mesh.now().Add(-ago).Unix()
				}
			}
			mesh.commit(func(c *keyring.Contents) {
				at := mesh.now().Add(-tc.revoked)
				c.Revocations[keyring.RevokeSubject]["dev/1"] = &keyring.Revocation{Kind: keyring.RevokeSubject,
					Value: "dev/1", At: at, ExpiresAt: at.Add(keyring.ReauthenticationPeriod), Revision: mesh.at}
			})

			page := mesh.user().get(mesh.url("eu", "billing", "/"))
			switch {
			case tc.wantSignedIn:
				mesh.expectSignedIn(page)
			case tc.times[1] == 0:
				mesh.expectPage(page, http.StatusForbidden, "signing in again will not help")
			default:
				mesh.expectPage(page, http.StatusForbidden, "Sign out at dev")
			}

			var prompts []string
			for len(e.prompts) > 0 {
				prompts = append(prompts, <-e.prompts)
			}
			if want := []string{"", "login"}[:len(tc.times)]; !slices.Equal(prompts, want) {
				t.Errorf("prompt values sent to the provider = %q, want %q", prompts, want)
			}
		})
	}
}

func TestDexPresetStillRequiresAuthTimeAfterRevocation(t *testing.T) {
	t.Parallel()
	mesh := newTestMesh(t)
	e := mesh.startScriptedProvider()
	mesh.apply(strings.NewReplacer("name: dev\n", "name: dev\npreset: dex\n",
		mesh.idps["dev"].server.URL, e.server.URL).Replace(mesh.yaml()))
	mesh.commit(func(c *keyring.Contents) {
		c.Revocations[keyring.RevokeSubject]["dev/1"] = &keyring.Revocation{Kind: keyring.RevokeSubject,
			Value: "dev/1", At: mesh.now(), ExpiresAt: mesh.now().Add(keyring.ReauthenticationPeriod), Revision: mesh.at}
	})

	mesh.expectPage(mesh.user().get(mesh.url("eu", "billing", "/")), http.StatusForbidden, "auth_time")
}

func TestRevokedSAMLUserNeedsLaterAuthnInstant(t *testing.T) {
	t.Parallel()
	mesh := newTestMesh(t)
	p := mesh.samlProvider("")
	revoke := func(at time.Time) {
		mesh.commit(func(c *keyring.Contents) {
			c.Revocations[keyring.RevokeSubject]["corp/"+ana] = &keyring.Revocation{Kind: keyring.RevokeSubject,
				Value: "corp/" + ana, At: at, ExpiresAt: at.Add(keyring.ReauthenticationPeriod), Revision: mesh.at}
		})
	}
	hr := mesh.url("eu", "billing.shop", "/")

	revoke(mesh.now().Add(-time.Hour))
	u := mesh.user()
	mesh.expectSignedIn(u.form(p.answer(u, hr), nil))

	revoke(mesh.now().Add(time.Hour))
	u = mesh.user()
	page := u.form(p.answer(u, hr), nil) // the provider shows its login form again only for a request with ForceAuthn
	if text := body(t, page); page.Request.URL.Path != "/sso" || !strings.Contains(text, `type="password"`) {
		t.Errorf("with an authentication older than the revocation, the browser ended at %s, want the password form at /sso; page: %s",
			page.Request.URL.Path, text)
	}
}

func TestBrowserReauthenticatesOnceAfterRefusedRefresh(t *testing.T) {
	t.Parallel()
	mesh := newTestMesh(t)
	e := mesh.startScriptedProvider() // this provider sends no auth_time
	laptop, phone, billing := mesh.user(), mesh.user(), mesh.url("eu", "billing", "/")

	visit := func(u *user, want ...string) offline.Cutoff {
		t.Helper()
		mesh.clock.Add(2 * 3600)
		id := mesh.expectSignedIn(u.get(billing)).Session

		var prompts []string
		for len(e.prompts) > 0 {
			prompts = append(prompts, <-e.prompts)
		}
		if !slices.Equal(prompts, want) {
			t.Fatalf("prompt values sent to the provider = %q, want %q", prompts, want)
		}
		return offline.Refusal("dev", id, mesh.now())
	}
	refuse := func(c offline.Cutoff) {
		view, _ := state.Build([]store.Entry{state.PutSignInCutoffs(c.AddTo(nil, mesh.now()))}, mesh.at)
		view.Keyring, view.Config = mesh.views.Load().Keyring, mesh.config
		mesh.views.newest.Store(view)
	}

	visit(phone, "")
	first, second := visit(laptop, ""), visit(laptop, "")
	refuse(first)
	visit(phone, "")

	// Abandoning the provider's login page does not count as reauthentication.
	laptop.stopAt("/authorize")
	laptop.get(billing)
	laptop.followRedirects()
	reauthenticated := visit(laptop, "login")

	refuse(second) // a late refusal of an earlier sign-in, which another host was still using
	visit(laptop, "")
	visit(laptop, "")

	// This refusal reaches the proxy only while the browser is at the provider.
	e.claims = func(map[string]any) { refuse(reauthenticated) }
	visit(laptop, "", "login")
}
