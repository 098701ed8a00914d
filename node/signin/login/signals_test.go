package login_test

import (
	"context"
	"crypto/rand"
	"encoding/json"
	"fmt"
	"log/slog"
	"maps"
	"net/http"
	"net/http/httptest"
	"net/url"
	"slices"
	"strings"
	"sync/atomic"
	"testing"

	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/node/signin/login"
	"github.com/iapmesh/iapmesh/node/signin/signins"
)

// reportTest is a fixture with a leader that receives logout and security events from an identity provider,
// and the provider's Shared Signals transmitter. The transmitter's metadata is modeled on authentik's
// (enterprise/providers/ssf/views/configuration.py).
type reportTest struct {
	*scriptedProvider
	reports *login.Reports
	at      string // the transmitter's URL
	mux     *http.ServeMux
	methods atomic.Value // the delivery methods that the transmitter advertises, as JSON
	ended   chan signins.Who
	busy    atomic.Bool // makes the next EndSessions call fail
}

const ssfPath = "/.well-known/ssf-configuration/app"

func newReportTest(t *testing.T) *reportTest {
	mesh := newTestMesh(t)
	r := &reportTest{scriptedProvider: mesh.startScriptedProvider(), mux: http.NewServeMux(), ended: make(chan signins.Who, 10)}
	r.at = mesh.serve(r.mux).URL
	r.methods.Store(`["https://schemas.openid.net/secevent/risc/delivery-method/push"]`)
	r.mux.HandleFunc(ssfPath, func(w http.ResponseWriter, _ *http.Request) {
		fmt.Fprintf(w, `{"spec_version": "1_0-ID2", "issuer": %q, "jwks_uri": %q, "delivery_methods_supported": %s}`,
			r.at+ssfPath, r.server.URL+"/keys", r.methods.Load())
	})

	logger := slog.New(slog.DiscardHandler)
	refresher, leader := login.NewRefresher(mesh.regions["eu"].secrets, logger, mesh.now), http.NewServeMux()
	refresher.Patient()
	r.reports = login.NewReports(login.ReportsConfig{Views: mesh.views, SignIns: r, Refresher: refresher,
		Logger: logger, Now: mesh.now, Leading: func() bool { return true }})
	r.reports.Handle(leader)
	mesh.leader.reports = leader
	return r
}

func (*reportTest) EndLateSignIns(context.Context, string, ...string) error { return nil }

func (r *reportTest) EndSessions(_ context.Context, _ string, who signins.Who, _ string) error {
	if r.busy.Swap(false) {
		return fault.New(fault.Unavailable, "no majority")
	}
	r.ended <- who
	return nil
}

func (r *reportTest) Users(_ context.Context, _ string, names ...string) ([]string, error) {
	if slices.Contains(names, ana) {
		return []string{"dev/1"}, nil
	}
	return nil, nil
}

// configure sets the provider's shared_signals. AT in settings is replaced with the transmitter's URL.
func (r *reportTest) configure(settings string) {
	r.mesh.apply(strings.NewReplacer(r.mesh.idps["dev"].server.URL+"\n", r.server.URL+"\n", "name: dev\n",
		"name: dev\nshared_signals: {audience: mesh, "+strings.ReplaceAll(settings, "AT", r.at)+"}\n",
	).Replace(r.mesh.yaml()))
}

func (r *reportTest) token(claims map[string]any) string {
	all := map[string]any{"jti": rand.Text(), "iat": r.mesh.now().Unix()}
	maps.Copy(all, claims)
	payload, err := json.Marshal(all)
	if err != nil {
		r.mesh.t.Error(err)
	}
	return r.es256(payload)
}

func (r *reportTest) event(subject string) string {
	return r.token(map[string]any{"iss": r.at + ssfPath, "aud": []string{"mesh"}, "events": json.RawMessage(
		`{"https://schemas.openid.net/secevent/caep/event-type/session-revoked": {"subject": ` + subject + `}}`)})
}

// post sends a request from the identity provider to a proxy, and returns the status.
func (r *reportTest) post(path, contentType, body string) int {
	req := httptest.NewRequestWithContext(r.mesh.t.Context(), http.MethodPost,
		r.mesh.url("eu", "auth", "/.iapmesh/providers/dev/"+path), strings.NewReader(body))
	req.Header.Set("Content-Type", contentType)
	w := httptest.NewRecorder()
	r.mesh.regions["eu"].login.ServeHTTP(w, req)
	return w.Code
}

// run runs a task until the test ends.
func (r *reportTest) run(task func(context.Context) error) {
	done := make(chan error)
	go func() { done <- task(r.mesh.t.Context()) }()
	r.mesh.t.Cleanup(func() {
		if err := <-done; err != nil {
			r.mesh.t.Error(err)
		}
	})
}

func (r *reportTest) expectEnded(want signins.Who) {
	r.mesh.t.Helper()
	if got := <-r.ended; got != want {
		r.mesh.t.Errorf("ended sessions of %+v, want %+v", got, want)
	}
}

// The logout token is modeled on the Keycloak token in https://github.com/CZ-NIC/pyoidc/issues/887.
func TestKeycloakLogoutTokenEndsSession(t *testing.T) {
	t.Parallel()
	r := newReportTest(t)
	r.run(r.mesh.regions["eu"].login.Run)
	for sid, want := range map[string]int{"taken": http.StatusOK, "repeated": http.StatusServiceUnavailable} {
		r.busy.Store(want != http.StatusOK)
		token := r.token(map[string]any{"iss": r.server.URL, "aud": "iapmesh", "sub": "1", "sid": sid,
			"typ": "Logout", "events": map[string]any{"revoke_offline_access": true,
				"http://schemas.openid.net/event/backchannel-logout": struct{}{}}})
		form := url.Values{"logout_token": {token}}.Encode()
		if got := r.post("backchannel_logout", "application/x-www-form-urlencoded", form); got != want {
			t.Fatalf("logout of session %s: status = %d, want %v", sid, got, want)
		}
		r.expectEnded(signins.Who{Subject: "dev/1", Session: sid})
	}
}

func TestAuthentikSharedSignalEndsSessions(t *testing.T) {
	t.Parallel()
	r := newReportTest(t)
	for _, issuer := range []string{ssfPath, "/app", "/app/"} {
		r.configure("issuer: 'AT" + issuer + "'")
		for subject, want := range map[string]signins.Who{
			`{"session": {"format": "opaque", "id": "s"}, "user": {"format": "email", "email": "a@b"}}`: {Email: "a@b"},
			`{"format": "aliases", "identifiers": [{"format": "did", "url": "did:x:1"},
				{"format": "account", "uri": "acct:` + ana + `"}]}`: {Subject: "dev/1"},
		} {
			if got := r.post("events", "application/secevent+jwt", r.event(subject)); got != http.StatusAccepted {
				t.Fatalf("event with the issuer configured as %s: status = %d, want 202", issuer, got)
			}
			r.expectEnded(want)
		}
	}
}

func TestSharedSignalsPollingRefreshesExpiredAccessToken(t *testing.T) {
	t.Parallel()
	r := newReportTest(t)
	var issued atomic.Int64
	r.mux.HandleFunc("POST /token", func(w http.ResponseWriter, req *http.Request) {
		if req.PostFormValue("client_secret") != clientSecret || req.PostFormValue("client_id") != "receiver" ||
			req.PostFormValue("grant_type") != "client_credentials" || req.PostFormValue("scope") != "ssf.read" {
			w.WriteHeader(http.StatusUnauthorized)
			return
		}
		w.Header().Set("Content-Type", "application/json")
		n := issued.Add(1) // the first token lasts a second, and the second an hour
		fmt.Fprintf(w, `{"access_token": "token%d", "token_type": "Bearer", "expires_in": %d}`, n, 1+(n-1)*3600)
	})

	var polls atomic.Int64
	r.mux.HandleFunc("POST /poll", func(w http.ResponseWriter, req *http.Request) {
		sets := map[string]any{}
		if polls.Add(1) <= 3 { // the event echoes the Authorization header, so the test can see which token was sent
			sets["no token"] = 7
			sets["event"] = r.event(`{"format": "email", "email": "` + req.Header.Get("Authorization") + `"}`)
		}
		_ = json.NewEncoder(w).Encode(map[string]any{"sets": sets})
	})

	r.configure("issuer: 'AT/app', endpoint_url: 'AT/poll', token_url: 'AT/token', client_id: receiver, " +
		"client_secret: {secret: dev-client}, scope: ssf.read")
	r.run(r.reports.Run)
	for _, token := range []string{"token1", "token2", "token2"} {
		r.expectEnded(signins.Who{Email: "Bearer " + token})
	}
}

func TestCheckWarnsAboutUndeliverableSharedSignals(t *testing.T) {
	t.Parallel()
	r := newReportTest(t)
	r.mux.HandleFunc("POST /poll", func(w http.ResponseWriter, req *http.Request) {
		if req.Header.Get("Authorization") != "Bearer "+clientSecret {
			w.WriteHeader(http.StatusUnauthorized)
		}
		fmt.Fprint(w, `{"sets": {}}`)
	})

	const push, poll = `["urn:ietf:rfc:8935"]`, `["urn:ietf:rfc:8936"]`
	const polled = "issuer: 'AT/app', token: {secret: dev-client}, endpoint_url: 'AT/"
	for _, tc := range []struct{ settings, methods, want string }{
		{"issuer: 'AT/app'", push, ""},
		{"issuer: 'AT/app'", "[]", ""},
		{polled + "poll'", poll, ""},
		{"issuer: 'AT/other'", push, "events cannot be verified"},
		{"issuer: 'AT/app'", poll, "does not push events"},
		{polled + "poll'", push, "does not offer polling"},
		{polled + "typo'", poll, "/typo: the provider returned 404"},
		{polled + "poll', token_url: 'AT/typo', client_id: a, client_secret: {secret: dev-client}", poll, "token_url"},
	} {
		r.methods.Store(tc.methods)
		r.configure(tc.settings)
		all := r.reports.Refresher.Check(t.Context(), r.mesh.views.Load(), r.mesh.config.Providers["dev"], nil)
		got := strings.Join(slices.DeleteFunc(all, func(w string) bool { return !strings.HasPrefix(w, "shared_") }), "")
		if (got == "") != (tc.want == "") || !strings.Contains(got, tc.want) {
			t.Errorf("settings %s with delivery methods %s: warnings = %q, want them to contain %q (none if that is empty)",
				tc.settings, tc.methods, got, tc.want)
		}
	}
}

func (*reportTest) BelongElsewhere(context.Context, string, []string, string) (bool, error) {
	return false, nil
}
