package login_test

import (
	"net/http"
	"net/url"
	"slices"
	"testing"

	"github.com/iapmesh/iapmesh/audit"
	"github.com/iapmesh/iapmesh/audit/auditfacts"
	"github.com/iapmesh/iapmesh/internal/diag"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node/signin/login"
	"github.com/iapmesh/iapmesh/node/signin/offline"
	"github.com/iapmesh/iapmesh/node/signin/signins"
	"github.com/iapmesh/iapmesh/testkit/must"
	"github.com/iapmesh/iapmesh/testkit/offlinetest"
)

func TestRevokedSessionIsAttributedAtSignInAndTokenRenewal(t *testing.T) {
	t.Parallel()
	mesh := newTestMesh(t)
	u := mesh.user()
	mesh.expectSignedIn(u.signIn(mesh.url("eu", "billing", "/"), ana))
	term := offlinetest.Terminal{Browser: u.Browser}
	must.Do(t, term.Login(t.Context(), mesh.url("eu", "auth", ""), ana, mesh.password(ana)))
	mesh.revoke(keyring.RevokeSession, term.Session, false)

	u.get(mesh.url("eu", "wiki", "/")) // this host has no cookie yet, but the sign-in host has one
	secret := signins.RenewalSecret(term.Key, "billing.localhost")
	status := mesh.post("eu", "billing", login.PathToken, url.Values{"session": {term.Session}, "secret": {secret},
		offline.ParamStatement: {term.Statement},
		offline.ParamSignature: {offline.Sign(term.Key, "billing.localhost", secret)}}, new(login.HostToken))
	if status == http.StatusOK {
		t.Fatal("token request for the revoked session: status = 200, want a refusal")
	}

	var hosts []string
	for _, r := range mesh.failures.all() {
		facts := auditfacts.Of(&r)
		if facts.Session == term.Session && facts.Email != "" && facts.Decision == audit.Deny &&
			r.Cause() == diag.CauseRevoked {
			hosts = append(hosts, r.Host)
		}
	}
	if want := []string{"auth.localhost", "billing.localhost"}; !slices.Equal(hosts, want) {
		t.Errorf("hosts whose denial records name the user = %q, want %q; records: %+v", hosts, want, mesh.failures.all())
	}
}
