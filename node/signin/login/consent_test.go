package login_test

import (
	"context"
	"fmt"
	"io"
	"net/http"
	"net/url"
	"strings"
	"sync/atomic"
	"testing"

	"golang.org/x/oauth2"

	"github.com/iapmesh/iapmesh/audit"
	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/node/signin/signins"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

const clientCallback = "http://127.0.0.1:40404/callback"

// UseGrant accepts every token that does not end in ".forged", and answers with the renewed sign-in.
func (e *fakeLeader) UseGrant(ctx context.Context, req *iapmeshv1.UseGrantRequest) (*iapmeshv1.UseGrantResponse, error) {
	if strings.HasSuffix(req.Token, ".forged") {
		return nil, signins.ErrOver
	}
	in, err := e.RenewSession(ctx, "", "", "")
	if err != nil {
		return nil, fault.New(fault.Conflict, "another term") // the proxy must treat other errors than Unavailable as temporary too
	}
	return &iapmeshv1.UseGrantResponse{Session: in, RefreshToken: "next"}, nil
}

func (mesh *testMesh) addMCP(provider, fields string) {
	mesh.apply(mesh.yaml() + "---\n{kind: Route, name: tickets, hosts: [billing.localhost], path: /mcp, " +
		"upstreams: [{url: 'http://10.0.0.9:80'}], identity_providers: [" + provider + "], " +
		"allow: [{authenticated: true}], mcp: {" + fields + "}}")
}

func (mesh *testMesh) authorizeURL(client, state, verifier string) string {
	c := oauth2.Config{ClientID: client, RedirectURL: clientCallback,
		Endpoint: oauth2.Endpoint{AuthURL: mesh.url("eu", "billing", "/.iapmesh/oauth/authorize")}}
	return c.AuthCodeURL(state, oauth2.S256ChallengeOption(verifier),
		oauth2.SetAuthURLParam("resource", mesh.url("eu", "billing", "/mcp")))
}

// answerClient submits the consent form with the given answer and Origin header. It does not follow the
// redirect to the MCP client.
func (u *user) answerClient(page *http.Response, origin, answer string) *http.Response {
	u.mesh.t.Helper()
	u.stopAt("/callback")
	defer u.followRedirects()
	r, err := http.NewRequestWithContext(u.mesh.t.Context(), http.MethodPost, page.Request.URL.String(),
		strings.NewReader("answer="+answer))
	if err != nil {
		u.mesh.t.Fatal(err)
	}
	r.Header.Set("Content-Type", "application/x-www-form-urlencoded")
	r.Header.Set("Accept", "text/html")
	if origin != "" {
		r.Header.Set("Origin", origin)
	}

	resp, err := u.Client.Do(r)
	if err != nil {
		u.mesh.t.Fatal(err)
	}
	u.mesh.t.Cleanup(func() { resp.Body.Close() })
	return resp
}

func TestMCPConsentFlowFromAuthorizationToToken(t *testing.T) {
	t.Parallel()
	mesh := newTestMesh(t)
	var fetched atomic.Int32
	documents := mesh.serve(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		fetched.Add(1)
		fmt.Fprintf(w, `{"client_id":"https://%s/c.json","client_name":"<b>Desk","redirect_uris":[%q]}`, r.Host,
			clientCallback)
	}))
	client, verifier, state := documents.URL+"/c.json", oauth2.GenerateVerifier(), strings.Repeat("s", 2000)
	start, own := mesh.authorizeURL(client, state, verifier), mesh.url("eu", "auth", "")
	u := mesh.user()

	mesh.addMCP("dev", "")
	mesh.expectPage(u.get(start), http.StatusForbidden, "mcp.metadata_hosts")
	if why := mesh.failures.all()[0].Reason; !strings.Contains(why, client) || !strings.Contains(why, clientCallback) {
		t.Errorf("denial reason = %s, want it to name the client ID and redirect URI that an administrator would have to allow",
			why)
	}

	listed := "metadata_hosts: ['" + documents.Listener.Addr().String() + "']"
	mesh.addMCP("dev", listed)
	if u.get(start); fetched.Load() != 0 {
		t.Error("an unauthenticated request made the node fetch the client metadata document, want no fetch before sign-in")
	}

	// The route accepts only one of the two providers, so no provider chooser is shown.
	page := u.signIn(start, ana)
	for _, text := range []string{ana, "&lt;b&gt;Desk", "<strong>127.0.0.1:40404</strong>", "Any local program"} {
		mesh.expectPage(page, http.StatusOK, text)
	}
	if page.Request.URL.Hostname() != "auth.localhost" || page.Header.Get("X-Frame-Options") != "DENY" ||
		!strings.Contains(page.Header.Get("Content-Security-Policy"), "frame-ancestors 'none'") {
		t.Errorf("the consent page is served by %s with headers %v, want the sign-in host, with framing forbidden",
			page.Request.URL.Host, page.Header)
	}

	mesh.expectPage(u.answerClient(page, own, "allow"), http.StatusServiceUnavailable, "Try again") // the leader is unavailable
	mesh.keepSignIn()
	mesh.expectPage(u.answerClient(page, mesh.url("eu", "billing", ""), "allow"), http.StatusForbidden, "another site")
	mesh.expectPage(u.answerClient(page, "", "allow"), http.StatusForbidden, "another site")
	mesh.expectPage(mesh.user().answerClient(page, own, "allow"), http.StatusForbidden, "session has ended")
	mesh.auditLog.full.Store(true)
	mesh.expectPage(u.answerClient(page, own, "allow"), http.StatusServiceUnavailable, "Try again")
	mesh.auditLog.full.Store(false)

	var code string
	for _, test := range []struct{ answer, decision, refusal string }{
		{"deny", audit.Deny, "access_denied"}, {"allow", audit.Allow, ""},
	} {
		to, err := u.answerClient(page, own, test.answer).Location()
		if err != nil {
			t.Fatal(err)
		}
		got, records := to.Query(), mesh.auditLog.all()
		if code = got.Get("code"); got.Get("error") != test.refusal || (code == "") == (test.refusal == "") ||
			got.Get("state") != state || got.Get("iss") != mesh.url("eu", "billing", "") {
			t.Errorf("answer %s redirects the client to %s, want a code or access_denied to match the answer, plus state and iss",
				test.answer, to)
		}
		if r := records[len(records)-1]; r.Decision != test.decision || r.Detail["by"] != "mcp consent" ||
			r.Detail["client"] != client || r.Route != "tickets" || r.Actor.Email != ana {
			t.Errorf("audit record of answer %s = %+v, want an \"mcp consent\" record with that decision, the client, the route and ana",
				test.answer, r)
		}
	}

	redeem := func(what, code string, want int) {
		t.Helper()
		if got := mesh.post("us", "billing", "/.iapmesh/oauth/token", url.Values{"grant_type": {"authorization_code"},
			"client_id": {client}, "code": {code}, "code_verifier": {verifier}}, &struct{}{}); got != want {
			t.Errorf("token request (%s): status = %d, want %d", what, got, want)
		}
	}

	redeem("the code", code, http.StatusOK)
	mesh.auditLog.full.Store(true)
	redeem("without a record", code, http.StatusServiceUnavailable)
	mesh.auditLog.full.Store(false)
	mesh.leader.signIn.Store(nil)
	redeem("without a leader", code, http.StatusServiceUnavailable)
	mesh.keepSignIn()
	mesh.addMCP("other", listed)
	redeem("after the route has changed its provider", code, http.StatusBadRequest)

	now := mesh.now()
	mesh.stopped.Store(&now)
	payload, _, _ := strings.Cut(code, ".")
	for status, tries := http.StatusBadRequest, 0; status != http.StatusTooManyRequests; tries++ {
		status = mesh.post("us", "billing", "/.iapmesh/oauth/token", url.Values{"grant_type": {"authorization_code"},
			"client_id": {client}, "code": {payload + ".forged"}, "code_verifier": {verifier}}, &struct{}{})
		if tries > 100 {
			t.Fatal("more than 100 forged tokens from one address were checked, want status 429")
		}
	}

	// The eu node has its own, unused rate limit. It limits valid token requests too, because each new token
	// costs the leader a write.
	mesh.addMCP("dev", listed)
	for n := 1; n <= 61; n++ {
		want := http.StatusOK
		if n == 61 {
			want = http.StatusTooManyRequests
		}
		if got := mesh.post("eu", "billing", "/.iapmesh/oauth/token", url.Values{"grant_type": {"authorization_code"},
			"client_id": {client}, "code": {code}, "code_verifier": {verifier}}, &struct{}{}); got != want {
			t.Fatalf("token request %d for one sign-in: status = %d, want %d", n, got, want)
		}
	}
}

func TestOAuthResourceDefaultsToHostsSoleMCPRoute(t *testing.T) {
	t.Parallel()
	mesh := newTestMesh(t)
	mesh.addMCP("dev", "")
	u, verifier := mesh.user(), oauth2.GenerateVerifier()
	start, _ := url.Parse(mesh.authorizeURL("iapmesh", "s", verifier))
	u.signIn(start.String(), ana)
	mesh.keepSignIn()

	for _, resource := range [][]string{nil, {mesh.url("eu", "billing", "")}, {mesh.url("eu", "billing", "/")}} {
		query := start.Query()
		query["resource"] = resource
		start.RawQuery = query.Encode()
		page := u.get(start.String())
		mesh.expectPage(page, http.StatusOK, "Allow access to tickets?")
		mesh.expectPage(page, http.StatusOK, "UTC</time> (in ")

		to, err := u.answerClient(page, mesh.url("eu", "auth", ""), "allow").Location()
		if err != nil {
			t.Fatal(err)
		}
		if got := mesh.post("eu", "billing", "/.iapmesh/oauth/token", url.Values{"grant_type": {"authorization_code"},
			"client_id": {"iapmesh"}, "client_secret": {"any"}, "code": {to.Query().Get("code")},
			"code_verifier": {verifier}, "resource": resource}, &struct{}{}); got != http.StatusOK {
			t.Errorf("token request with resource %q: status = %d, want 200", resource, got)
		}
	}
}

func TestRejectedClientRegistrationIsAudited(t *testing.T) {
	t.Parallel()
	mesh := newTestMesh(t)
	mesh.addMCP("dev", "")

	const uri = "https://agent.example.org/callback"
	r, _ := http.NewRequestWithContext(t.Context(), http.MethodPost, mesh.url("eu", "billing", "/.iapmesh/oauth/register"),
		strings.NewReader(`{"client_name":"Agent","redirect_uris":["`+uri+`"]}`))
	resp, err := mesh.user().Client.Do(r)
	if err != nil {
		t.Fatal(err)
	}
	defer resp.Body.Close()
	_, _ = io.Copy(io.Discard, resp.Body) // the body ends only after the handler has returned

	if got := mesh.failures.all(); resp.StatusCode != http.StatusBadRequest || len(got) != 1 ||
		!strings.Contains(got[0].Reason, uri) || !strings.Contains(got[0].Reason, "Agent") {
		t.Errorf("registration returned %s with audit records %+v, want 400 and one record that names the client and its redirect URI",
			resp.Status, got)
	}
}
