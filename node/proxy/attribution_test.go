package proxy_test

import (
	"bytes"
	"net/http"
	"slices"
	"testing"

	"github.com/iapmesh/iapmesh/audit"
	"github.com/iapmesh/iapmesh/audit/auditfacts"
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

func TestRequestRefusedForItsPathIsAuditedWithUserAndPathAsSent(t *testing.T) {
	t.Parallel()
	const host = "billing.example.com"
	clients := map[string]func(mesh *testMesh, cookie *http.Cookie, path string){
		"browser": func(mesh *testMesh, cookie *http.Cookie, path string) { mesh.get(host, path, cookie) },
		"bearer token": func(mesh *testMesh, cookie *http.Cookie, path string) {
			r := mesh.request(http.MethodGet, host, path, nil)
			r.Header.Set("Authorization", "Bearer "+cookie.Value)
			mesh.do(r)
		},
		"Traefik": func(mesh *testMesh, cookie *http.Cookie, path string) {
			mesh.forwardAuth(byParts(http.MethodGet, host, path), cookie, nil)
		},
	}

	for name, send := range clients {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			mesh := newTestMesh(t, options{routes: askRoutes, ingresses: "127.0.0.0/8"})
			cookie, id := mesh.signInAs("okta/finance")

			for i, tc := range []struct{ sent, want string }{
				{"/invoices;jsessionid=SECRET?key=SECRET", "/invoices;jsessionid="},
				{"/a;x=SECRET%2FSECRET;flag;y=SECRET=SECRET/b=1", "/a;x=;flag;y=/b=1"},
				{"/a%3Bx%3dSECRET/b", "/a%3Bx%3d/b"},
				{"/a%253Bx=SECRET", "/a%253Bx="},
				{"/docs//report.pdf", "/docs//report.pdf"},
				{"/projects/group%2Frepo", "/projects/group%2Frepo"},
				{"/a/..;x=SECRET/admin", "/a/..;x=/admin"},
				{"/a%00", "/a%00"},
			} {
				send(mesh, cookie, tc.sent)

				if len(mesh.refused.records) != i+1 {
					t.Fatalf("%s: got %d refusal records, want %d", tc.sent, len(mesh.refused.records), i+1)
				}
				r := &mesh.refused.records[i]
				if r.Path != tc.want || r.Route != "billing" || r.Actor.Email != "ana@example.com" || r.Actor.SessionID != id ||
					bytes.Contains(r.AppendJSON(nil), []byte("SECRET")) {
					t.Errorf("%s: record = %s, want ana's session, the route and the path %s", tc.sent, r.AppendJSON(nil), tc.want)
				}
			}
		})
	}
}

func TestRefusedPathNamesOnlyAVerifiedUser(t *testing.T) {
	t.Parallel()
	mesh := newTestMesh(t, options{})
	cookie, id := mesh.signInAs("okta/finance")

	mesh.get("billing.example.com", "/a/../b", &http.Cookie{Name: cookie.Name, Value: cookie.Value + "x"})
	mesh.get("unknown.example.com", "/a/../b", cookie)
	mesh.revoke(id)
	mesh.get("billing.example.com", "/a/../b", cookie)

	var got []string
	for _, r := range mesh.refused.records {
		got = append(got, r.Actor.Subject+" "+auditfacts.Of(&r).Subject+" "+r.Cause())
	}
	want := []string{"  " + diag.CauseOther, "  " + diag.CauseOther, " okta/00u1 " + diag.CauseRevoked}
	if !slices.Equal(got, want) {
		t.Errorf("actors, callers and causes = %q, want %q", got, want)
	}
}
