package login_test

import (
	"maps"
	"net/url"
	"testing"
	"time"

	"github.com/iapmesh/iapmesh/internal/derive"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/keyring/seal"
	"github.com/iapmesh/iapmesh/node/signin/grace"
)

// proxyLeft simulates a proxy that left the mesh some time ago: it rotates the hand-off secret as the
// leader would have done then.
func (mesh *testMesh) proxyLeft(ago time.Duration) {
	mesh.t.Helper()
	member, snapshot := mesh.regions["eu"].secrets, mesh.views.Load().Keyring
	old, err := member.Open(snapshot, keyring.GroupProxies, keyring.SecretHandoff)
	if err != nil {
		mesh.t.Fatal(err)
	}
	key, err := member.RecipientGroup(snapshot.Groups[keyring.GroupProxies])
	if err != nil {
		mesh.t.Fatal(err)
	}

	at, present := mesh.now().Add(-ago), derive.Random(grace.SecretSize)
	list := grace.List{Written: at, Earlier: []grace.Earlier{{Secret: old, Until: at}}}
	mesh.commit(func(c *keyring.Contents) {
		c.Secrets = maps.Clone(c.Secrets)
		for name, value := range map[string][]byte{
			keyring.SecretHandoff: present, grace.ListName(keyring.SecretHandoff): list.Encode(present),
		} {
			s, err := seal.NewSecret(key, name, value, at)
			if err != nil {
				mesh.t.Fatal(err)
			}
			c.Secrets[keyring.GroupProxies+"/"+name] = &s
		}
	})
}

func TestSignOutCookieSurvivesSecretRotationWithinGrace(t *testing.T) {
	t.Parallel()
	for ago, want := range map[time.Duration]bool{time.Hour: true, time.Duration(grace.Cookie): false} {
		mesh := newTestMesh(t)
		u := mesh.user()
		mesh.expectSignedIn(u.signIn(mesh.url("eu", "billing", "/"), ana))
		mesh.proxyLeft(ago)

		at, err := url.Parse(refreshTarget(u.signOut("billing")))
		if err != nil || at.Query().Has("id_token_hint") != want {
			t.Errorf("%s after a proxy left, sign-out redirects to %s (parse error %v), want id_token_hint present = %v",
				ago, at, err, want)
		}
	}
}

func TestOnlyAccountCookieDecryptsAfterGracePeriodAndLosesMFA(t *testing.T) {
	t.Parallel()
	for ago, fresh := range map[time.Duration]bool{time.Minute: true, time.Duration(grace.SignIn): false} {
		mesh := newTestMesh(t)
		l, before := mesh.regions["eu"].login, mesh.views.Load()
		mesh.proxyLeft(ago)

		purposes, amr, err := l.SurvivesDeparture(before, mesh.views.Load())
		if err != nil {
			t.Fatal(err)
		}

		for purpose, opens := range purposes {
			if opens != (fresh || purpose == "account/v1") {
				t.Errorf("%s after a proxy left, a value sealed for %s decrypts = %t, want true only within the sign-in grace period or for account/v1",
					ago, purpose, opens)
			}
		}
		if (len(amr) > 0) != fresh {
			t.Errorf("%s after a proxy left, the account cookie's AMR = %q, want non-empty = %v", ago, amr, fresh)
		}
	}
}
