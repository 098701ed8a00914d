package proxy_test

import (
	"net/http"
	"slices"
	"testing"

	"github.com/iapmesh/iapmesh/audit"
	"github.com/iapmesh/iapmesh/internal/auditfacts"
	"github.com/iapmesh/iapmesh/internal/diag"
)

func TestRevokedSessionRefusalIsAuditedWithUserForEveryClientType(t *testing.T) {
	t.Parallel()
	const host = "billing.example.com"
	withHeader := func(path, name, value string) func(*testMesh, *http.Cookie) {
		return func(mesh *testMesh, cookie *http.Cookie) {
			r := mesh.request(http.MethodGet, host, path, cookie)
			r.Header.Set(name, value)
			mesh.do(r)
		}
	}

	for name, send := range map[string]func(*testMesh, *http.Cookie){
		"browser":       withHeader("/", "Accept", browser),
		"script":        withHeader("/", "Accept", "application/json"),
		"Office":        withHeader("/", "User-Agent", "Mozilla/4.0 (compatible; ms-office; MSOffice 16)"),
		"identity page": withHeader("/.iapmesh/user", "Accept", "application/json"),
		"bearer token": func(mesh *testMesh, cookie *http.Cookie) {
			withHeader("/", "Authorization", "Bearer "+cookie.Value)(mesh, nil)
		},
		"nginx": func(mesh *testMesh, cookie *http.Cookie) {
			mesh.forwardAuth(byURL(http.MethodGet, host, "/"), cookie, map[string]string{"Accept": browser})
		},
		"Traefik": func(mesh *testMesh, cookie *http.Cookie) {
			mesh.forwardAuth(byParts(http.MethodGet, host, "/"), cookie, map[string]string{"Accept": browser})
		},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			mesh := newTestMesh(t, options{routes: askRoutes, ingresses: "127.0.0.0/8"})
			cookie, id := mesh.signInAs("okta/finance")
			mesh.revoke(id)

			send(mesh, cookie)

			if counted := mesh.refused.list(); len(counted) > 0 || len(mesh.refused.records) != 1 {
				t.Fatalf("refusals: counted %q and recorded %+v, want none counted and exactly one record",
					counted, mesh.refused.records)
			}
			r := &mesh.refused.records[0]
			facts := auditfacts.Of(r)
			if facts.Subject != "okta/00u1" || facts.Email != "ana@example.com" || facts.Session != id ||
				facts.Decision != audit.Deny || r.Cause() != diag.CauseRevoked {
				t.Errorf("record = %s, want a refusal of ana's revoked session", r.AppendJSON(nil))
			}
			if r.Privileged() {
				t.Error("the refusal record is privileged, want it unprivileged so that a flood cannot fill the spool's reserve")
			}
		})
	}
}

func TestRedirectToSignInIsNotCountedAsARefusal(t *testing.T) {
	t.Parallel()
	mesh := newTestMesh(t, options{})

	for _, accept := range []string{browser, "application/json"} {
		r := mesh.request(http.MethodGet, "billing.example.com", "/", nil)
		r.Header.Set("Accept", accept)
		mesh.do(r)
	}

	want := []string{"127.0.0.1 billing sign_in_required", "127.0.0.1 billing unauthenticated"}
	if got := mesh.refused.list(); !slices.Equal(got, want) {
		t.Errorf("counted refusals = %q, want %q", got, want)
	}
}
