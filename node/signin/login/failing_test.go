package login_test

import (
	"fmt"
	"net/http"
	"strconv"
	"strings"
	"sync/atomic"
	"testing"
)

func TestForgedCallbacksDoNotMarkProviderAsFailing(t *testing.T) {
	t.Parallel()
	mesh := newTestMesh(t)
	for range 4 {
		for name, value := range map[string]string{"code": "made-up", "error": "server_error", "iss": "other"} {
			u := mesh.user()
			if page := u.get(withParam(t, u.callbackURL(mesh.url("eu", "billing", "/"), ana), name, value)); page.StatusCode <
				http.StatusBadRequest {
				t.Fatalf("callback with a forged %s parameter: status = %s, want 400 or higher", name, page.Status)
			}
		}
	}

	if got := mesh.regions["eu"].login.Failing(mesh.views.Load()); len(got) > 0 {
		t.Errorf("Failing = %v, want no providers", got)
	}
}

func TestOnlyProviderFaultsMarkProviderAsFailing(t *testing.T) {
	t.Parallel()
	answers := func(status int, body string) func(*scriptedProvider) {
		return func(e *scriptedProvider) {
			e.answer = func(w http.ResponseWriter) bool {
				w.Header().Set("Content-Type", "application/json")
				w.WriteHeader(status)
				_, _ = w.Write([]byte(body))
				return true
			}
		}
	}
	claim := func(name, value string) func(*scriptedProvider) {
		return func(e *scriptedProvider) { e.claims = func(c map[string]any) { c[name] = value } }
	}

	for name, tc := range map[string]struct {
		spoil func(*scriptedProvider)
		want  string // the expected warning; empty for errors that any visitor could cause, which must not warn
	}{
		"a wrong secret": {answers(401, `{"error":"invalid_client","error_description":"call 555"}`),
			"(invalid_client)"},
		"a gateway without its provider": {answers(502, ""), "returns 502"},
		"tokens for another client":      {claim("aud", "other"), "cannot be verified"},
		"a crash at a strange code":      {spoil: answers(500, "")},
		"a firewall":                     {spoil: answers(403, "")},
		"the code of another attempt":    {spoil: claim("nonce", "other")},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			mesh := newTestMesh(t)
			e := mesh.startScriptedProvider()
			tc.spoil(e)
			after := func(signIns int) string {
				for range signIns {
					mesh.user().get(mesh.url("eu", "billing", "/"))
				}
				for _, f := range mesh.regions["eu"].login.Failing(mesh.views.Load()) {
					return f.Error
				}
				return ""
			}

			if got := after(2); got != "" {
				t.Errorf("warning after two failed sign-ins = %s, want none", got)
			}
			if got := after(1); !strings.Contains(got, tc.want) || (got == "") != (tc.want == "") ||
				strings.Contains(got, "555") {
				t.Errorf("warning after three failed sign-ins = %q, want it to contain %q (none if that is empty) and not the provider's error description",
					got, tc.want)
			}

			e.answer, e.claims = nil, nil
			if got := after(1); got != "" {
				t.Errorf("warning after a successful sign-in = %s, want none", got)
			}
		})
	}
}

func TestProviderOutageIsReportedAsFailingAndExpires(t *testing.T) {
	t.Parallel()
	mesh := newTestMesh(t)
	mesh.idps["dev"].down.Store(true)
	for range 3 {
		mesh.user().get(mesh.url("eu", "billing", "/"))
	}

	eu := mesh.regions["eu"].login
	if got := eu.Failing(mesh.views.Load()); len(got) != 1 || got[0].Name != "dev" {
		t.Errorf("Failing = %v, want only the provider dev", got)
	}

	mesh.clock.Add(3600)
	if got := eu.Failing(mesh.views.Load()); len(got) != 0 {
		t.Errorf("Failing an hour later = %v, want no providers", got)
	}
}

// afterRetry advances the clock, runs one round of provider retries, and returns the node's warning, or ""
// if there is none.
func (mesh *testMesh) afterRetry() string {
	eu := mesh.regions["eu"].login
	mesh.clock.Add(30)
	eu.RetryProviders(mesh.t.Context())
	for _, f := range eu.Failing(mesh.views.Load()) {
		return f.Error
	}
	return ""
}

func TestFailedSignInTriggersRetriesUntilProviderRecovers(t *testing.T) {
	t.Parallel()
	mesh := newTestMesh(t)
	mesh.idps["dev"].down.Store(true)
	mesh.user().get(mesh.url("eu", "billing", "/"))
	if got := mesh.afterRetry(); !strings.Contains(got, "discover") {
		t.Errorf("warning while the provider is down = %q, want a discovery error", got)
	}

	mesh.idps["dev"].down.Store(false)
	if got := mesh.afterRetry(); got != "" {
		t.Errorf("warning after the provider recovered = %q, want none", got)
	}
}

func TestProviderWarningClearsOnlyAfterConclusiveRetry(t *testing.T) {
	t.Parallel()
	const refused, invalid, down = `401 invalid_client`, `400 invalid_grant`, `502 down`
	for name, tc := range map[string]struct {
		fault    string
		repaired []string // the provider's responses after the repair: first to the correct client secret, then to a wrong one
		ends     bool
	}{
		"an outage":                          {down, []string{invalid}, true},
		"a client that is enabled again":     {refused, []string{invalid, refused}, true},
		"a provider that checks codes first": {refused, []string{invalid, invalid}, false},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			mesh := newTestMesh(t)
			answers := make(chan string, 10)
			mesh.startScriptedProvider().answer = func(w http.ResponseWriter) bool {
				answer := tc.fault
				select {
				case answer = <-answers:
				default:
				}
				status, code, _ := strings.Cut(answer, " ")
				number, _ := strconv.Atoi(status)
				w.Header().Set("Content-Type", "application/json")
				w.WriteHeader(number)
				fmt.Fprintf(w, `{"error":%q}`, code)
				return true
			}

			mesh.user().get(mesh.url("eu", "billing", "/"))
			if mesh.afterRetry() == "" {
				t.Error("no warning after a failed sign-in and a failed retry, want one")
			}

			for _, answer := range tc.repaired {
				answers <- answer
			}
			if got := mesh.afterRetry(); (got == "") != tc.ends {
				t.Errorf("warning after the repair = %q, want cleared = %v", got, tc.ends)
			}
		})
	}
}

func TestRetryRefetchesUnavailableSigningKeys(t *testing.T) {
	t.Parallel()
	mesh := newTestMesh(t)
	e := mesh.startScriptedProvider()
	var repaired atomic.Bool
	e.discovery = func(doc map[string]any) { doc["jwks_uri"] = e.server.URL + "/v1.0/keys" }
	e.graph = func(w http.ResponseWriter, r *http.Request) {
		if !repaired.Load() {
			w.WriteHeader(http.StatusBadGateway)
			return
		}
		r.URL.Path = "/keys"
		e.server.Config.Handler.ServeHTTP(w, r)
	}

	mesh.user().get(mesh.url("eu", "billing", "/"))
	if got := mesh.afterRetry(); !strings.Contains(got, "its keys") {
		t.Errorf("warning while the JWKS is unavailable = %q, want it to mention \"its keys\"", got)
	}

	repaired.Store(true)
	if got := mesh.afterRetry(); got != "" {
		t.Errorf("warning after the JWKS recovered = %q, want none", got)
	}
}
