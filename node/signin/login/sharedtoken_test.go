package login_test

import (
	"context"
	"log/slog"
	"net/http"
	"net/http/httptest"
	"net/url"
	"strings"
	"testing"
	"time"

	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node/signin/login"
)

// newDexMesh returns a mesh whose provider uses the dex preset and requests the offline_access scope.
func newDexMesh(t *testing.T) (*testMesh, *scriptedProvider) {
	mesh := newTestMesh(t)
	e := mesh.startScriptedProvider()
	e.refreshToken = "replacement"
	mesh.apply(strings.NewReplacer(mesh.idps["dev"].server.URL, e.server.URL,
		"name: dev\n", "name: dev\npreset: dex\n", "profile, groups]", "profile, groups, offline_access]",
	).Replace(mesh.yaml()))
	return mesh, e
}

func TestFailedDexSignInStillSendsRefreshTokenToLeader(t *testing.T) {
	t.Parallel()
	for name, fail := range map[string]func(*testMesh, *scriptedProvider){
		"failed step-up": func(mesh *testMesh, _ *scriptedProvider) {
			mesh.expectPage(mesh.user().get(mesh.stepUpURL("mfa")), http.StatusForbidden, "did not confirm")
		},
		"closed tab": func(mesh *testMesh, e *scriptedProvider) {
			ctx, closeTab := context.WithCancel(mesh.t.Context())
			defer closeTab()
			e.claims = func(map[string]any) { closeTab() }
			r, _ := http.NewRequestWithContext(ctx, http.MethodGet, mesh.stepUpURL("mfa"), nil)
			mesh.user().Client.Do(r)
		},
		"blocked user": func(mesh *testMesh, _ *scriptedProvider) {
			mesh.revoke(keyring.RevokeSubject, "dev/1", true)
			mesh.expectPage(mesh.user().get(mesh.url("eu", "billing", "/")), http.StatusForbidden, "blocked")
		},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			mesh, e := newDexMesh(t)
			go func() { _ = mesh.regions["eu"].login.Run(t.Context()) }()
			fail(mesh, e)

			select {
			case in := <-mesh.leader.kept:
				if in.RefreshToken != e.refreshToken || in.Identity.Subject != "dev/1" || in.RenewalKey != "" {
					t.Errorf("sign-in delivered to the leader = %v, want dev/1 with the new refresh token and no renewal key", in)
				}
			case <-time.After(time.Minute):
				t.Error("timed out waiting until the leader has received the refresh token")
			}
		})
	}
}

func TestConsoleSignInDoesNotReplaceDexRefreshToken(t *testing.T) {
	t.Parallel()
	mesh, _ := newDexMesh(t)
	d := login.NewDirect(mesh.regions["eu"].secrets, slog.New(slog.DiscardHandler), mesh.now)
	d.Patient()

	view, w := mesh.views.Load(), httptest.NewRecorder()
	q, err := d.NewQuestion(t.Context(), view, "dev", "https://console.localhost", false)
	if err == nil {
		err = d.Ask(w, httptest.NewRequest(http.MethodGet, "/", nil), view, q)
	}
	if to := w.Header().Get("Location"); err != nil || strings.Contains(to, "offline_access") {
		t.Errorf("the console redirects to %s (error %v), want a request without offline_access", to, err)
	}

	u, scopes := mesh.user(), ""
	u.onRedirect = func(to *url.URL) error {
		scopes += to.Query().Get("scope")
		return nil
	}
	mesh.expectSignedIn(u.get(mesh.url("eu", "billing", "/")))
	if !strings.Contains(scopes, "offline_access") {
		t.Errorf("an application's sign-in requests the scopes %q, want offline_access among them", scopes)
	}
}
