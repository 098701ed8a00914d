package login_test

import (
	"net/http"
	"strings"
	"testing"
)

func TestStrangersCannotMakeSignInsCountAsFailing(t *testing.T) {
	t.Parallel()
	mesh := newTestMesh(t)
	for range 4 {
		for name, value := range map[string]string{"code": "made-up", "error": "server_error", "iss": "other"} {
			u := mesh.user()
			if page := u.get(with(t, u.callbackURL(mesh.url("eu", "billing", "/"), ana), name, value)); page.StatusCode <
				http.StatusBadRequest {
				t.Fatalf("another %s: %s", name, page.Status)
			}
		}
	}
	if got := mesh.regions["eu"].login.Failing(mesh.views.Load()); len(got) > 0 {
		t.Errorf("%v", got)
	}
}

func TestWhichSignInsCountAsFailing(t *testing.T) {
	t.Parallel()
	answers := func(status int, body string) func(*evil) {
		return func(e *evil) {
			e.answer = func(w http.ResponseWriter) bool {
				w.Header().Set("Content-Type", "application/json")
				w.WriteHeader(status)
				_, _ = w.Write([]byte(body))
				return true
			}
		}
	}
	claim := func(name, value string) func(*evil) {
		return func(e *evil) { e.claims = func(c map[string]any) { c[name] = value } }
	}
	for name, tc := range map[string]struct {
		spoil func(*evil)
		want  string // empty: a visitor can cause it
	}{
		"a wrong secret": {answers(401, `{"error":"invalid_client","error_description":"call 555"}`),
			"(invalid_client)"},
		"a gateway without its provider": {answers(502, ""), "answers 502"},
		"tokens for another client":      {claim("aud", "other"), "cannot be verified"},
		"a crash at a strange code":      {spoil: answers(500, "")},
		"a firewall":                     {spoil: answers(403, "")},
		"the code of another attempt":    {spoil: claim("nonce", "other")},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			mesh := newTestMesh(t)
			e := mesh.evil()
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
				t.Errorf("after two: %s", got)
			}
			if got := after(1); !strings.Contains(got, tc.want) || (got == "") != (tc.want == "") ||
				strings.Contains(got, "555") {
				t.Errorf("after three: %q, want %q", got, tc.want)
			}
			e.answer, e.claims = nil, nil
			if got := after(1); got != "" {
				t.Errorf("after one that works: %s", got)
			}
		})
	}
}

func TestSignInsCountAsFailingWhileTheProviderIsDown(t *testing.T) {
	t.Parallel()
	mesh := newTestMesh(t)
	mesh.idps["dev"].down.Store(true)
	for range 3 {
		mesh.user().get(mesh.url("eu", "billing", "/"))
	}
	eu := mesh.regions["eu"].login
	if got := eu.Failing(mesh.views.Load()); len(got) != 1 || got[0].Name != "dev" {
		t.Errorf("%v", got)
	}
	mesh.clock.Add(3600)
	if got := eu.Failing(mesh.views.Load()); len(got) != 0 {
		t.Errorf("an hour later: %v", got)
	}
}
