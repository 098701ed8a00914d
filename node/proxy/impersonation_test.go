package proxy_test

import (
	"fmt"
	"io"
	"net/http"
	"slices"
	"strings"
	"testing"

	"github.com/iapmesh/iapmesh/internal/identity"
	"github.com/iapmesh/iapmesh/node/signin/session"
)

// impersonating lists the route settings that can set an Impersonate-* header.
var impersonating = map[string]string{
	"claim":     "assertion: {claim_headers: {Impersonate-User: email}}",
	"assertion": "assertion: {headers: [Impersonate-Extra-Jwt]}",
	"request":   "request_headers: {impersonate-user: viewer}",
	"secret":    "secret_headers: {Impersonate-User: kube-user}",
}

func kubernetesRoute(line string) string {
	return routesYAML + "---\nkind: Route\nname: kube\nhosts: [kube.example.com]\n" +
		"upstreams: [{url: http://APP}]\nidentity_providers: [okta]\nallow: [{anyone: true}]\n" + line + "\n"
}

var clientImpersonation = []string{"Impersonate-User", "Impersonate-Group", "Impersonate-Uid",
	"Impersonate-Extra-Scopes", "Impersonate_group", "Impersonate.group", "Impersonate-Extra-Acme.com%2fproject",
	"Impersonate-Extra-" + strings.Repeat("a", 200)}

func TestImpersonatingRouteStripsClientImpersonationHeaders(t *testing.T) {
	t.Parallel()
	for name, line := range impersonating {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			mesh := newTestMesh(t, options{routes: kubernetesRoute(line),
				app: http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
					_, _ = io.Copy(io.Discard, r.Body)
					_ = r.Header.Write(w)
					_ = r.Trailer.Write(w)
				})})
			mesh.storeSecret("kube-user", "viewer")

			send := func(host string, webSocket bool) string {
				r := mesh.request(http.MethodGet, host, "/", mesh.ana())
				for _, name := range clientImpersonation {
					r.Header[name] = []string{"system:masters", "system:masters"}
				}
				if webSocket {
					r.Header.Set("Connection", "Upgrade")
					r.Header.Set("Upgrade", "websocket")
					r.Header.Set("Sec-WebSocket-Version", "13")
					r.Header.Set("Sec-WebSocket-Key", "dGhlIHNhbXBsZSBub25jZQ==")
				} else {
					r.Method, r.Body, r.ContentLength = http.MethodPost, io.NopCloser(strings.NewReader("a")), -1
					r.Trailer = http.Header{"Impersonate-Group": {"system:masters"}}
				}
				return mesh.do(r).body
			}

			for _, webSocket := range []bool{false, true} {
				got := send("kube.example.com", webSocket)
				if strings.Contains(got, "system:masters") || strings.Count(got, "Impersonate") != 1 {
					t.Errorf("WebSocket %t: want only the header of the route, got\n%s", webSocket, got)
				}
			}

			if got := send("open.example.com", false); !strings.Contains(got, "Impersonate-Group: system:masters") {
				t.Errorf("a route that sets none must forward them, got\n%s", got)
			}
		})
	}
}

func TestForwardAuthBlocksClientImpersonationHeaders(t *testing.T) {
	t.Parallel()
	mesh := newTestMesh(t, options{routes: kubernetesRoute(impersonating["claim"]), ingresses: "127.0.0.0/8",
		http2: true})
	ana := mesh.ana()

	for _, form := range []map[string]string{byURL("GET", "kube.example.com", "/"),
		byParts("GET", "kube.example.com", "/")} {
		if res := mesh.forwardAuth(form, ana, nil); res.StatusCode != http.StatusOK || res.Header.Get("Impersonate-User") == "" {
			t.Errorf("forward auth without a client Impersonate-* header = %d %v, want 200 with Impersonate-User",
				res.StatusCode, res.Header)
		}
		for _, name := range clientImpersonation {
			for who, want := range map[*http.Cookie]int{ana: http.StatusForbidden, nil: http.StatusUnauthorized} {
				if res := mesh.forwardAuth(form, who, map[string]string{name: "x"}); res.StatusCode != want {
					t.Errorf("forward auth with the client header %s: status = %d, want %d", name, res.StatusCode, want)
				}
			}
		}
	}

	for _, name := range clientImpersonation[1:] {
		name = strings.ToLower(name)
		answer := mesh.envoyAuthCheck("GET", "kube.example.com", "/", true, name+": x",
			"cookie: __Host-iapmesh_session="+ana.Value)
		if !slices.Contains(answer.GetOkResponse().GetHeadersToRemove(), name) {
			t.Errorf("want %s among the headers that Envoy must remove, got %v", name, answer)
		}
	}
}

func TestImpersonationHeadersAreStrippedBeforeRelayToOtherRegion(t *testing.T) {
	t.Parallel()
	routes := strings.Replace(farRoutesYAML, "X-Forwarded-User: user", "Impersonate-User: email", 1)
	mesh := newFarMesh(t, options{routes: routes,
		app: http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) { _ = r.Header.Write(w) })}, "us")

	// Give the far node a route that strips nothing, to simulate a different configuration.
	near := mesh.views.Load()
	mesh.ahead.Store(mesh.apply(settingsYAML + farRoutesYAML))
	mesh.publish(near)

	r := mesh.request(http.MethodGet, "billing.example.com", "/", mesh.ana())
	r.Header.Set("Impersonate-Group", "system:masters")
	if res := mesh.do(r); res.StatusCode != http.StatusOK || strings.Contains(res.body, "system:masters") {
		t.Errorf("response = %d, want 200 without the client's Impersonate-Group; the application received:\n%s",
			res.StatusCode, res.body)
	}
}

func TestEmptyImpersonatedUserIsRefused(t *testing.T) {
	t.Parallel()
	const byEmail = "assertion: {claim_headers: {impersonate-user: email}}"
	for name, tc := range map[string]struct {
		line      string
		anonymous bool
		status    int
		says      string // expected text in the audit record, or in the application's headers if the request is served
	}{
		"no address":   {line: byEmail, status: 403, says: "and the caller has none"},
		"anonymous":    {line: byEmail, anonymous: true, status: 401},
		"a blank name": {line: "assertion: {claim_headers: {Impersonate-User: name}}", status: 403, says: "is empty"},
		"no groups":    {line: "assertion: {claim_headers: {Impersonate-User: groups}}", status: 403, says: "is empty"},
		"empty secret": {line: impersonating["secret"], status: 403, says: "is empty"},
		"user":         {line: "assertion: {claim_headers: {Impersonate-User: user}}", status: 200, says: "User: u1"},
		"a fixed name": {line: impersonating["request"], status: 200, says: "User: viewer"},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			mesh := newTestMesh(t, options{routes: kubernetesRoute(tc.line), ingresses: "127.0.0.0/8",
				app: http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) { _ = r.Header.Write(w) })})
			mesh.storeSecret("kube-user", "\n")
			var cookie *http.Cookie
			if !tc.anonymous {
				token, _, err := session.NewMinter(mesh.keys, nil).Mint(mesh.views.Load(),
					session.Grant{Identity: identity.Identity{Subject: "okta/u1", Name: " "}})
				if err != nil {
					t.Fatal(err)
				}
				cookie = &http.Cookie{Name: session.CookieName, Value: token}
			}

			res := mesh.do(mesh.request(http.MethodGet, "kube.example.com", "/", cookie))
			said := res.body
			if res.StatusCode == http.StatusForbidden {
				mesh.refused.mu.Lock()
				said = fmt.Sprintf("%+v", mesh.refused.records)
				mesh.refused.mu.Unlock()
			}
			if res.StatusCode != tc.status || !strings.Contains(said, tc.says) {
				t.Errorf("status = %d, want %d and the text %q in:\n%s", res.StatusCode, tc.status, tc.says, said)
			}

			asked := mesh.forwardAuth(byURL("GET", "kube.example.com", "/"), cookie, nil)
			if asked.StatusCode != tc.status && tc.line != impersonating["secret"] { // forward auth does not return secret headers
				t.Errorf("forward auth: status = %d, want %d", asked.StatusCode, tc.status)
			}
		})
	}
}
