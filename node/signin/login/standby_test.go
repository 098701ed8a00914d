package login_test

import (
	"context"
	"encoding/json"
	"net/http"
	"net/http/httptest"
	"strconv"
	"strings"
	"testing"
	"time"

	"github.com/iapmesh/iapmesh/node/signin/signins"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// loseLeader makes the leader unreachable. The returned function brings it back, waits until the proxy has
// delivered its queue, and returns whose sessions have ended.
func (r *reportTest) loseLeader() (restore func() []signins.Who) {
	leader := r.mesh.leader.reports
	r.mesh.leader.reports = nil

	return func() (ended []signins.Who) {
		r.mesh.leader.reports = leader
		ctx, cancel := context.WithTimeout(r.mesh.t.Context(), time.Minute)
		defer cancel()
		r.mesh.regions["eu"].outbox.Drain(ctx)

		for len(r.ended) > 0 {
			ended = append(ended, <-r.ended)
		}
		return ended
	}
}

// floodOutbox uses up the room for requests that anyone can send.
func (r *reportTest) floodOutbox() {
	for i := range 1000 {
		r.mesh.regions["eu"].outbox.RetryLogout(r.mesh.t.Context(),
			&iapmeshv1.ServeProviderRequest{Method: http.MethodGet, Uri: "/" + strconv.Itoa(i)})
	}
}

func (r *reportTest) scim(method, path, token, body string) *httptest.ResponseRecorder {
	req := httptest.NewRequestWithContext(r.mesh.t.Context(), method,
		r.mesh.url("eu", "auth", "/.iapmesh/providers/dev/scim/v2/"+path), strings.NewReader(body))
	req.Header.Set("Authorization", token)
	w := httptest.NewRecorder()
	r.mesh.regions["eu"].login.ServeHTTP(w, req)
	return w
}

func TestSCIMDeactivationWithoutLeaderIsDeliveredLater(t *testing.T) {
	t.Parallel()
	const (
		user  = `{"userName": "` + ana + `", "active": false}`
		patch = `{"Operations": [{"op": "replace", "value": {"active": false}}]}`
	)

	for name, tc := range map[string]struct {
		method, token, body string
		leaderFails         bool // the leader is reachable, but cannot commit
		wantEnded           bool
	}{
		"PUT":           {http.MethodPut, scimToken, user, false, true},
		"PATCH":         {http.MethodPatch, scimToken, patch, false, true},
		"DELETE":        {http.MethodDelete, scimToken, "", false, true},
		"no quorum":     {http.MethodDelete, scimToken, "", true, true},
		"a wrong token": {http.MethodDelete, "Bearer wrong", "", false, false},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			r := newReportTest(t)
			r.mesh.apply(strings.Replace(r.mesh.yaml(), "name: dev\n",
				"name: dev\nscim_token: {secret: other-client}\n", 1))
			leader, restore := r.mesh.leader.reports, r.loseLeader()
			if tc.wantEnded {
				r.floodOutbox()
			}

			// Okta deactivates only a user whom it could create and read.
			var created struct{ ID string }
			w := r.scim(http.MethodPost, "Users", scimToken, `{"userName": "`+ana+`"}`)
			if err := json.Unmarshal(w.Body.Bytes(), &created); err != nil || w.Code != http.StatusCreated {
				t.Fatalf("create: response = %d %s, want 201", w.Code, w.Body)
			}
			if w := r.scim(http.MethodGet, "Users/"+created.ID, scimToken, ""); w.Code != http.StatusOK {
				t.Fatalf("read: response = %d %s, want 200", w.Code, w.Body)
			}
			w = r.scim(http.MethodGet, "Users?filter=userName+eq+%22"+ana+"%22", scimToken, "")
			if w.Code != http.StatusTooManyRequests {
				t.Errorf("search: response = %d %s, want 429", w.Code, w.Body)
			}

			if tc.leaderFails {
				r.mesh.leader.reports = leader
				r.busy.Store(true)
			}
			w = r.scim(tc.method, "Users/"+created.ID, tc.token, tc.body)
			if after := w.Header().Get("Retry-After"); w.Code != http.StatusTooManyRequests || after != "120" {
				t.Errorf("deactivate: status %d with Retry-After %q, want 429 with 120", w.Code, after)
			}

			ended := restore()
			if got := len(ended) > 0 && ended[0].Subject == "dev/1"; got != tc.wantEnded {
				t.Errorf("ended sessions = %+v, want Ana's ended: %t", ended, tc.wantEnded)
			}
		})
	}
}

func TestSharedSignalWithoutLeaderIsDeliveredLater(t *testing.T) {
	t.Parallel()
	r := newReportTest(t)
	r.configure("issuer: 'AT" + ssfPath + "'")
	restore := r.loseLeader()
	signal := func(audience, email string) {
		token := r.token(map[string]any{"iss": r.at + ssfPath, "aud": audience, "exp": r.mesh.now().Unix() + 60,
			"events": json.RawMessage(`{"https://schemas.openid.net/secevent/risc/event-type/account-disabled":
				{"subject": {"format": "email", "email": "` + email + `"}}}`)})
		if got := r.post("events", "application/secevent+jwt", token); got != http.StatusServiceUnavailable {
			t.Errorf("signal for %s: status = %d, want 503", audience, got)
		}
	}

	signal("another mesh", "b@example.com")
	r.floodOutbox()
	signal("mesh", "a@example.com")
	r.mesh.clock.Add(3600) // long enough for the token to expire

	if ended := restore(); len(ended) != 1 || ended[0].Email != "a@example.com" {
		t.Errorf("ended sessions = %+v, want only the sessions of a@example.com", ended)
	}
}
