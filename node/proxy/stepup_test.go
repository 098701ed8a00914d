package proxy_test

import (
	"encoding/json"
	"html"
	"io"
	"net"
	"net/http"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"github.com/coder/websocket"

	"github.com/iapmesh/iapmesh/audit"
	"github.com/iapmesh/iapmesh/internal/identity"
	"github.com/iapmesh/iapmesh/node/proxy/tunnel"
	"github.com/iapmesh/iapmesh/node/signin/session"
	"github.com/iapmesh/iapmesh/testkit/waittest"
)

// mint returns a session cookie for ana, with the groups finance and staff, after change has modified the
// grant.
func (mesh *testMesh) mint(change func(*session.Grant)) *http.Cookie {
	mesh.t.Helper()
	g := session.Grant{Identity: identity.Identity{Subject: "okta/00u1", Email: "ana@example.com",
		Groups: []string{"okta/finance", "okta/staff"}, AuthTime: mesh.now}}
	change(&g)
	token, _, err := session.NewMinter(mesh.keys, nil).Mint(mesh.views.Load(), g)
	if err != nil {
		mesh.t.Fatal(err)
	}
	return &http.Cookie{Name: session.CookieName, Value: token}
}

// withFactor returns a session cookie for ana, who completed MFA the given time ago.
func (mesh *testMesh) withFactor(age time.Duration) *http.Cookie {
	mesh.t.Helper()
	return mesh.mint(func(g *session.Grant) {
		g.Identity.AMR, g.Identity.AuthTime = []string{"mfa"}, mesh.now.Add(-age)
	})
}

func wantAll(t *testing.T, what, got string, parts ...string) {
	t.Helper()
	for _, part := range parts {
		if !strings.Contains(html.UnescapeString(got), part) {
			t.Errorf("%s lacks %q: %s", what, part, got[max(len(got)-1200, 0):])
		}
	}
}

const (
	confirmButton = "Verify your identity"
	freshFactor   = "[{groups: [okta/finance], mfa: 1h}]"
)

func TestDenialPageOffersStepUpThatWouldGrantAccess(t *testing.T) {
	t.Parallel()
	const link = `href="/.iapmesh/sign_in?rd=%2Fx%3Fy&step_up=`
	for name, tc := range map[string]struct {
		allow, method string
		want          []string // nil if no step-up is offered
	}{
		"an old factor": {freshFactor, "GET", []string{"billing requires recent MFA", link + `mfa">` +
			confirmButton}},
		"a class": {"[{groups: [okta/finance], acr: [phr, phrh]}]", "GET",
			[]string{"such as a passkey", link + `acr%3Dphr%2Cacr%3Dphrh"`}},
		"either": {"[{groups: [okta/finance], acr: [phr]}, {groups: [okta/staff], mfa: 1h}]", "GET",
			[]string{link + `mfa">` + confirmButton, link + `acr%3Dphr">Use a stronger sign-in method`}},
		"or a temporary group": {"[{groups: [okta/finance], mfa: 1h}, {groups: [temporary/root]}]", "GET",
			[]string{link + `mfa">` + confirmButton, "Request temporary access"}},
		"a form": {freshFactor, "POST", []string{"Nothing was sent to the application",
			`href="/.iapmesh/sign_in?rd=%2F&step_up=mfa" target="_blank"`}},
		"not entitled":    {"[{groups: [okta/owners], mfa: 1h}]", "GET", nil},
		"another network": {"[{groups: [okta/finance], mfa: 1h, ips: [10.0.0.0/8]}]", "GET", nil},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			mesh := newTestMesh(t, options{routes: billingFor(tc.allow, "all")})
			res := mesh.asBrowser(tc.method, "billing.example.com", "Accept: "+browser, mesh.withFactor(2*time.Hour))
			if res.StatusCode != http.StatusForbidden || res.Header.Get("X-Iapmesh-Response") != "denied" ||
				strings.Contains(res.body, confirmButton) != (tc.want != nil) {
				t.Fatalf("status %s, body %s; want 403 denied, with a step-up button only if a step-up would help",
					res.Status, res.body)
			}
			wantAll(t, "the page", res.body, tc.want...)
		})
	}
}

func TestDenialPageOffersTemporaryAccessBeforeStepUp(t *testing.T) {
	t.Parallel()
	mesh := newTestMesh(t, options{routes: billingFor("[{groups: [temporary/root], mfa: 1h}]", "all")})
	visit := func() string {
		return mesh.asBrowser("GET", "billing.example.com", "Accept: "+browser, mesh.ana()).body
	}

	wantAll(t, "before the approval, the page", visit(), "Request temporary access")
	mesh.approve("r1", mesh.now.Add(time.Hour))
	wantAll(t, "after it, the page", visit(), confirmButton)
}

func TestNonBrowserClientsGetStepUpInstructions(t *testing.T) {
	t.Parallel()
	mesh := newTestMesh(t, options{routes: billingFor(freshFactor, "all"), ingresses: "127.0.0.0/8"})
	const command = "`iapmesh login billing.example.com --step-up mfa`"
	for _, agent := range []string{"curl/8.0", "git/2.39", "kubectl/v1.31"} {
		res := mesh.asBrowser("GET", "billing.example.com", "User-Agent: "+agent+"\nAuthorization: Bearer "+
			mesh.ana().Value, nil)
		wantAll(t, "the answer to "+agent, res.body, command)
	}

	var problem struct {
		StepUp string `json:"step_up"`
	}
	res := mesh.asBrowser("GET", "billing.example.com", "Sec-Fetch-Mode: cors", mesh.ana())
	if err := json.Unmarshal([]byte(res.body), &problem); err != nil ||
		problem.StepUp != "https://billing.example.com/.iapmesh/sign_in?rd=%2F&step_up=mfa" {
		t.Errorf("response to a script = %s, want JSON with the step-up URL in step_up", res.body)
	}

	page := map[string]string{"Accept": browser}
	res = mesh.forwardAuth(byURL("GET", "billing.example.com", "/x?y"), mesh.ana(), page)
	if to := res.Header.Get("Location"); res.StatusCode != http.StatusForbidden ||
		to != "/.iapmesh/step_up?rd=%2Fx%3Fy&step_up=mfa" {
		t.Errorf("response to nginx: status %s, Location %q; want 403 and the step-up page", res.Status, to)
	}

	res = mesh.forwardAuth(byURL("GET", "billing.example.com", "/x?y"), mesh.ana(), nil)
	if to := res.Header.Get("Location"); to != "" {
		t.Errorf("Location in the response to nginx for a script = %q, want none", to)
	}

	res = mesh.forwardAuth(byParts("GET", "billing.example.com", "/x?y"), mesh.ana(), page)
	wantAll(t, "the page through Traefik", res.body, "rd=%2Fx%3Fy&step_up=mfa", confirmButton)
}

func TestGatewayDenialIncludesStepUpCommand(t *testing.T) {
	t.Parallel()
	mesh := newGatewayMesh(t, lineGateway, "us")
	allow := func(rules string) {
		mesh.apply(mesh.yaml(strings.Replace(gatewayYAML, "[{groups: [okta/finance], accounts: [reader, gone]}]",
			rules, 1)))
	}
	const command = "`iapmesh login db.example.com --step-up mfa`"

	allow("[{groups: [okta/finance], accounts: [reader]}, {groups: [okta/finance], accounts: [owner], mfa: 1h}]")
	denial, _ := readTunnel(t, mesh.logIn(mesh.ana(), "owner"), "")
	wantAll(t, "the refusal of an account", denial, command)

	allow(freshFactor)
	_, res, err := mesh.dial("db.example.com", mesh.port, mesh.ana(), tunnel.HeaderGateways, "postgres")
	if err == nil || res == nil {
		t.Fatalf("dial without MFA: got error %v, want an HTTP refusal", err)
	}
	text, _ := io.ReadAll(res.Body) // an incomplete body fails the check below
	wantAll(t, "the refusal of the tunnel", string(text), command)
}

func TestMCPClientGetsStepUpLink(t *testing.T) {
	t.Parallel()
	routes := strings.NewReplacer("UPSTREAMS", "{url: http://APP}",
		`[{groups: [okta/eng], tools: [search, "wait_*"]}, {groups: [okta/sre]}]`,
		"[{groups: [okta/finance], tools: [search]}, {groups: [okta/finance], mfa: 1h}]").Replace(mcpRoutes)
	mesh := newTestMesh(t, options{routes: routes, app: &mcpServer{}})
	token := mesh.mint(func(g *session.Grant) { g.Client, g.Route = "https://agent.example/c", "tools" })
	// The tool must be listed. Otherwise the client would never call it, and the user would never learn that
	// it needs a step-up.
	wantAll(t, "the list", mesh.do(mesh.callMCP(token, rpc("tools/list", "{}"))).body, `"drop"`)
	wantAll(t, "the refusal", mesh.do(mesh.callMCP(token, rpc("tools/call", `{"name":"drop"}`))).body,
		"Open https://auth.example.com/.iapmesh/sign_in?step_up=mfa and then reconnect")
}

func TestOpenConnectionSurvivesMFAExpiry(t *testing.T) {
	t.Parallel()
	var clockOffset, ageQueries atomic.Int64
	echo := func(c net.Conn) { _, _ = io.Copy(c, c) }
	routes := withoutGateway(gatewayYAML) + `upstreams: [{url: "tcp://127.0.0.1:TCP"}]` + "\n"
	mesh := tcpMesh{port: listenTCP(t, echo), testMesh: newTestMesh(t, options{
		now: func() time.Time { return time.Now().Add(time.Duration(clockOffset.Load())) },
		age: func() (time.Duration, bool) {
			ageQueries.Add(1)
			return time.Millisecond, true
		},
	})}
	requireMFA := func(age string) {
		mesh.apply(mesh.yaml(strings.Replace(routes, "[okta/finance]", "[okta/finance], mfa: "+age, 1)))
	}

	requireMFA("1h")
	cookie := mesh.withFactor(50 * time.Minute)
	ws, _, err := mesh.dial("db.example.com", mesh.port, cookie)
	if err != nil {
		t.Fatal(err)
	}
	defer ws.CloseNow()

	clockOffset.Store(int64(20 * time.Minute))
	if _, res, _ := mesh.dial("db.example.com", mesh.port, cookie); res == nil ||
		res.StatusCode != http.StatusForbidden {
		t.Fatalf("new connection with MFA from 70 minutes ago: response %v, want status 403", res)
	}

	before := ageQueries.Load()
	waittest.Eventually(mesh.t, "the open connection has been re-evaluated", func() bool { return ageQueries.Load() > before+2 })
	if err := ws.Write(t.Context(), websocket.MessageBinary, []byte("still here")); err != nil {
		t.Fatal(err)
	}
	if data, end := readTunnel(t, ws, "still here"); end != "" {
		t.Fatalf("the open connection was closed with %q (data %s), want it to stay open", end, data)
	}

	requireMFA("30m") // the MFA was already 50 minutes old when the connection was opened
	if _, end := readTunnel(t, ws, ""); end != "denied" {
		t.Errorf("close reason after a stricter rule = %q, want \"denied\"", end)
	}
}

func TestDecisionRecordIncludesACRIfDeniedOrRuleRequiresIt(t *testing.T) {
	t.Parallel()
	for allow, want := range map[string]string{
		"[{groups: [okta/finance], acr: [phr]}]":  "phr",
		"[{groups: [okta/finance], acr: [phrh]}]": "phr", // denied
		"[{groups: [okta/owners]}]":               "phr", // denied
		"[{groups: [okta/finance]}]":              "",
	} {
		mesh := newTestMesh(t, options{routes: billingFor(allow, "all")})
		mesh.get("billing.example.com", "/", mesh.mint(func(g *session.Grant) { g.Identity.ACR = []string{"phr"} }))
		if got := mesh.awaitRecords(audit.KindDecision, 1)[0].Detail["acr"]; got != want {
			t.Errorf("%s: the record has acr %q, want %q", allow, got, want)
		}
	}
}
