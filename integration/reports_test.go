package integration_test

import (
	"encoding/json"
	"net/http"
	"net/url"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/iapmesh/iapmesh/dev/idp"
	"github.com/iapmesh/iapmesh/testkit/nodetest"
)

// When the identity provider tells one region that a user has signed out or is disabled, the user's
// sessions and streams end in all regions.
func TestProviderLogoutEndsSessionsInEveryRegion(t *testing.T) {
	t.Parallel()
	// With one control node, a busy machine causes no elections. Reports get 503 during an election, and a new
	// leader does not recognize a repeated token.
	mesh := nodetest.Start(t, "eu-west")
	eu, us, ap := mesh.In("eu-west"), mesh.AddNode("us-east", "proxy"), mesh.AddNode("ap-south", "proxy")
	first, bob := eu.SignIn("ana@example.com"), us.SignIn("bob@example.com")
	second := ap.SignIn("ana@example.com")
	mesh.Eventually("the leader lists all three sign-ins", func() bool { return len(mesh.SignedIn()) == 3 })

	for _, r := range mesh.Regions() {
		r.EventuallyServes(bob)
		r.EventuallyServes(second)
	}
	stream := us.Stream(second)

	other, err := idp.New(idp.Config{Issuer: "https://other.example.com", ClientID: "iapmesh", ClientSecret: "x"})
	if err != nil {
		t.Fatal(err)
	}

	claim := func(name string, value any) func(map[string]any) {
		return func(claims map[string]any) { claims[name] = value }
	}
	valid := mesh.LogoutToken(first.Subject, "", nil)
	header, rest, _ := strings.Cut(valid, ".")
	payload, signature, _ := strings.Cut(rest, ".")
	foreign, err := other.SignReport(map[string]any{"iss": "https://other.example.com"})
	if err != nil {
		t.Fatal(err)
	}

	for name, token := range map[string]string{
		"no token":            "",
		"no JWT":              "x",
		"too long":            strings.Repeat("x", 100_000),
		"algorithm none":      "eyJhbGciOiJub25lIn0." + payload + ".",
		"changed":             header + "." + payload[:len(payload)-4] + "fQ" + "." + signature,
		"another's key":       foreign,
		"of another issuer":   mesh.LogoutToken(first.Subject, "", claim("iss", "https://other.example.com")),
		"for another client":  mesh.LogoutToken(first.Subject, "", claim("aud", []string{"wiki"})),
		"with a nonce":        mesh.LogoutToken(first.Subject, "", claim("nonce", "n")),
		"with an empty nonce": mesh.LogoutToken(first.Subject, "", claim("nonce", "")),
		"without an event":    mesh.LogoutToken(first.Subject, "", claim("events", struct{}{})),
		"with another event":  mesh.LogoutToken(first.Subject, "", claim("events", map[string]any{"x": struct{}{}})),
		"without jti":         mesh.LogoutToken(first.Subject, "", claim("jti", nil)),
		"expired":             mesh.LogoutToken(first.Subject, "", claim("exp", time.Now().Add(-time.Hour).Unix())),
		"of tomorrow":         mesh.LogoutToken(first.Subject, "", claim("iat", time.Now().Add(24*time.Hour).Unix())),
		"of nobody":           mesh.LogoutToken("", "", nil),
	} {
		if status, body := eu.ReportLogout(token); status != http.StatusBadRequest {
			t.Errorf("logout token (%s): got status %d with body %q, want 400", name, status, body)
		}
	}
	eu.Serves(first, http.StatusOK)

	// Log out one of the provider's sessions: the second browser's.
	if status, body := eu.ReportLogout(mesh.LogoutToken(first.Subject, mesh.ProviderSessions("ana@example.com")[0],
		nil)); status != http.StatusOK {
		t.Fatalf("logout of one session: got status %d with body %q, want 200", status, body)
	}

	began := time.Now()
	<-stream
	for _, r := range mesh.Regions() {
		r.EventuallyRefuses(second)
	}
	t.Logf("the session ended in every region after %s", time.Since(began))
	us.Serves(first, http.StatusOK)

	// Log out all of the user's sessions.
	valid = mesh.LogoutToken(first.Subject, "", nil) // get a new token, because a logout token expires after two minutes
	if status, body := us.ReportLogout(valid); status != http.StatusOK {
		t.Fatalf("logout of all sessions: got status %d with body %q, want 200", status, body)
	}
	for _, r := range mesh.Regions() {
		r.EventuallyRefuses(first)
		r.Serves(bob, http.StatusOK)
	}

	again := eu.SignIn("ana@example.com")
	mesh.Eventually("the leader lists Ana's new sign-in",
		func() bool { return slices.Contains(mesh.SignedIn(), "ana@example.com") })
	if status, body := us.ReportLogout(valid); status != http.StatusOK {
		t.Errorf("replay of the logout token: got status %d with body %q, want 200", status, body)
	}
	eu.Serves(again, http.StatusOK)

	// The provider reports by SCIM that the account is disabled.
	status, created := us.SCIM(http.MethodPost, "Users", `{"userName": "Ana@example.com", "active": true}`)
	var user struct{ ID string }
	if err := json.Unmarshal([]byte(created), &user); err != nil || status != http.StatusCreated {
		t.Fatalf("create the SCIM user: got status %d with body %q (decode error: %v), want 201", status, created, err)
	}
	eu.Serves(again, http.StatusOK)
	if status, body := ap.SCIM(http.MethodPatch, "Users/"+user.ID,
		`{"Operations": [{"op": "Replace", "path": "active", "value": "False"}]}`); status != http.StatusOK {
		t.Errorf("deactivate the SCIM user: got status %d with body %q, want 200", status, body)
	}
	for _, r := range mesh.Regions() {
		r.EventuallyRefuses(again)
		r.Serves(bob, http.StatusOK)
	}

	mesh.Cut("eu-west")
	if status, body := ap.ReportLogout(mesh.LogoutToken(again.Subject, "", nil)); status != http.StatusServiceUnavailable {
		t.Errorf("logout without a leader: got status %d with body %q, want 503", status, body)
	}
}

// Sessions also end through the Shared Signals Framework, whether the provider pushes an event or the
// leader polls for it, and through front-channel logout in a browser frame.
func TestSharedSignalsFrameworkEventsEndSessions(t *testing.T) {
	t.Parallel()
	mesh := nodetest.Start(t, "eu-west", "us-east", "ap-south")
	eu, us := mesh.In("eu-west"), mesh.In("us-east")
	mesh.ShareSignals()
	const revoked, disabled, changed = "caep/event-type/session-revoked", "risc/event-type/account-disabled",
		"caep/event-type/credential-change"
	ana, bob := eu.SignIn("ana@example.com"), us.SignIn("bob@example.com")
	mesh.Eventually("the leader lists both sign-ins", func() bool { return len(mesh.SignedIn()) == 2 })
	_, sub, _ := strings.Cut(ana.Subject, "/")
	byAddress := map[string]any{"format": "email", "email": "ana@example.com"}
	issuer := mesh.ProviderIssuer()
	bySubject := map[string]any{"format": "iss_sub", "iss": issuer, "sub": sub}

	claim := func(name string, value any) func(map[string]any) {
		return func(claims map[string]any) { claims[name] = value }
	}

	for name, tc := range map[string]struct {
		bearer, token string
		status        int
		answer        string
	}{
		"without the bearer token": {"", mesh.Signal(revoked, byAddress, nil), 400, "authentication_failed"},
		"no token":                 {nodetest.SignalToken, "x", 400, "invalid_request"},
		"of another issuer": {nodetest.SignalToken, mesh.Signal(revoked, byAddress, claim("iss", "https://x.example")), 400,
			"invalid_issuer"},
		"for another audience": {nodetest.SignalToken, mesh.Signal(revoked, byAddress, claim("aud", "iapmesh")), 400,
			"invalid_audience"},
		"a verification": {nodetest.SignalToken, mesh.Signal("ssf/event-type/verification", map[string]any{
			"format": "opaque", "id": "stream"}, nil), 202, ""},
		"of a user of another issuer": {nodetest.SignalToken, mesh.Signal(revoked, map[string]any{"format": "iss_sub",
			"iss": "https://x.example", "sub": sub}, nil), 202, ""},
		"of yesterday": {nodetest.SignalToken, mesh.Signal(revoked, byAddress, claim("iat",
			time.Now().Add(-13*time.Hour).Unix())), 202, ""},
		"a new credential": {nodetest.SignalToken, mesh.Signal(changed, byAddress, claim("events", map[string]any{
			"https://schemas.openid.net/secevent/" + changed: map[string]any{"change_type": "create"}})), 202, ""},
	} {
		if status, body := eu.SendSignal(tc.bearer, tc.token); status != tc.status || !strings.Contains(body, tc.answer) {
			t.Errorf("signal (%s): got status %d with body %q, want %v with %q", name, status, body, tc.status, tc.answer)
		}
	}
	eu.Serves(ana, http.StatusOK)

	for name, end := range map[string]func(){
		"sent, by address": func() {
			if status, body := us.SendSignal(nodetest.SignalToken, mesh.Signal(disabled, byAddress, nil)); status != 202 {
				t.Errorf("push an account-disabled signal: got status %d with body %q, want 202", status, body)
			}
		},
		"fetched, by subject, with a device": func() {
			mesh.FetchSignal(mesh.Signal(revoked, map[string]any{"format": "complex", "user": bySubject,
				"device": map[string]any{"format": "opaque", "id": "laptop"}}, nil))
		},
		"in a frame": func() {
			query := url.Values{"iss": {issuer}, "sid": {mesh.ProviderSessions("ana@example.com")[0]}}
			resp := bob.Get(eu, nodetest.SignInHost, "/.iapmesh/providers/dev/frontchannel_logout?"+query.Encode())
			if resp.StatusCode != http.StatusOK || resp.Header.Get("X-Frame-Options") != "" {
				t.Errorf("front-channel logout: got %s with the headers %v, want 200 without X-Frame-Options",
					resp.Status, resp.Header)
			}
		},
	} {
		before := len(mesh.SignedIn()) // an earlier sign-in of Ana's may still be valid
		ana := eu.SignIn("ana@example.com")
		mesh.Eventually("the leader lists Ana's new sign-in", func() bool { return len(mesh.SignedIn()) > before })
		end()
		for _, r := range mesh.Regions() {
			r.EventuallyRefuses(ana)
			r.Serves(bob, http.StatusOK)
		}
		t.Logf("the case %q ended the session in every region", name)
	}
}
