package login_test

import (
	"context"
	"log/slog"
	"net/http"
	"net/http/httptest"
	"net/url"
	"strings"
	"sync/atomic"
	"testing"

	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node/signin/login"
)

// Anyone can send requests to the endpoints for identity providers, so a proxy forwards only small requests
// for known endpoints to the leader. Without a leader, it responds with Retry-After.
func TestProxyFiltersProviderRequestsBeforeForwarding(t *testing.T) {
	t.Parallel()
	mesh := newTestMesh(t)
	for name, tc := range map[string]struct {
		host, path   string
		size, status int
	}{
		"without a leader":           {"auth", "dev/backchannel_logout", 10, http.StatusServiceUnavailable},
		"a provider that is not":     {"auth", "nobody/backchannel_logout", 10, http.StatusNotFound},
		"more than a megabyte":       {"auth", "dev/backchannel_logout", 1<<20 + 1, http.StatusRequestEntityTooLarge},
		"not at the host of sign-in": {"billing", "dev/backchannel_logout", 10, http.StatusMethodNotAllowed},
		"what no provider reports":   {"auth", "dev/saml_sign_out", 10, http.StatusNotFound},
	} {
		r, err := http.NewRequestWithContext(t.Context(), http.MethodPost,
			mesh.url("eu", tc.host, "/.iapmesh/providers/"+tc.path),
			strings.NewReader(strings.Repeat("x", tc.size)))
		if err != nil {
			t.Fatal(err)
		}

		resp, err := mesh.user().Client.Do(r)
		if err != nil {
			t.Fatal(err)
		}
		resp.Body.Close()
		if resp.StatusCode != tc.status || (resp.Header.Get("Retry-After") != "") != (tc.status == 503) {
			t.Errorf("%s: got %s with headers %v, want status %v, and Retry-After only with 503",
				name, resp.Status, resp.Header, tc.status)
		}
	}
}

func TestProviderEndpointsAreRateLimitedPerAddress(t *testing.T) {
	t.Parallel()
	mesh := newTestMesh(t)
	mesh.stopClock()

	u, asked := mesh.user(), 0
	for range 101 {
		resp := u.get(mesh.url("eu", "auth", "/.iapmesh/providers/dev/frontchannel_logout"))
		resp.Body.Close()
		if resp.StatusCode == http.StatusServiceUnavailable { // the request was forwarded, and failed because there is no leader
			asked++
		} else if resp.StatusCode != http.StatusTooManyRequests {
			t.Fatalf("status = %s, want 503 or 429", resp.Status)
		}
	}

	if asked != 100 {
		t.Errorf("%d of 101 requests were forwarded to the leader, want 100", asked)
	}
}

// Anyone can send logout tokens with an invalid signature. If each one made the leader fetch the provider's
// keys, genuine logout requests would be stuck for as long as the provider does not respond.
func TestInvalidLogoutTokensDoNotRefetchProviderKeys(t *testing.T) {
	t.Parallel()
	mesh := newTestMesh(t)
	e := mesh.startScriptedProvider()
	var asked atomic.Int64
	var works atomic.Bool
	keys := mesh.serve(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		asked.Add(1)
		if works.Load() {
			e.server.Config.Handler.ServeHTTP(w, r)
			return
		}
		w.WriteHeader(http.StatusBadGateway)
	}))

	e.discovery = func(doc map[string]any) { doc["jwks_uri"] = keys.URL + "/keys" }
	refresher, mux := login.NewRefresher(mesh.regions["eu"].secrets, slog.New(slog.DiscardHandler), mesh.now),
		http.NewServeMux()
	refresher.Patient()
	login.NewReports(login.ReportsConfig{Views: mesh.views, SignIns: mesh.leader, Refresher: refresher,
		Logger: slog.New(slog.DiscardHandler), Now: mesh.now}).Handle(mux)

	for _, tc := range []struct {
		name          string
		works         bool
		wait          int64 // seconds
		asked, status int
	}{
		{"the provider does not answer", false, 0, 1, http.StatusServiceUnavailable},
		{"again at once", false, 0, 1, http.StatusServiceUnavailable},
		{"later", true, 11, 2, http.StatusBadRequest},
		{"again with known keys", true, 0, 2, http.StatusBadRequest},
	} {
		works.Store(tc.works)
		mesh.clock.Add(tc.wait)

		r := httptest.NewRequestWithContext(t.Context(), http.MethodPost, "/dev/backchannel_logout",
			strings.NewReader(url.Values{"logout_token": {e.es256([]byte("{}")) + "AAAA"}}.Encode()))
		r.Header.Set("Content-Type", "application/x-www-form-urlencoded")
		w := httptest.NewRecorder()
		mux.ServeHTTP(w, r)

		if w.Code != tc.status || asked.Load() != int64(tc.asked) {
			t.Errorf("%s: got status %d (%s) after %d key fetches in total, want status %d after %d",
				tc.name, w.Code, w.Body, asked.Load(), tc.status, tc.asked)
		}
	}
}

// panickingSecrets is a secret store that closes used and then panics when a secret is opened.
type panickingSecrets struct{ used chan struct{} }

func (d panickingSecrets) Open(*keyring.Snapshot, string, string) ([]byte, error) {
	close(d.used)
	panic("a defect")
}

func TestReportsRunRecoversFromPanicWhilePolling(t *testing.T) {
	t.Parallel()
	mesh := newTestMesh(t)
	mesh.apply(strings.Replace(mesh.yaml(), "name: dev\n", "name: dev\nshared_signals: {audience: a, "+
		"endpoint_url: 'https://idp.example.com/events', token: {secret: dev-client}}\n", 1))

	logged, secrets := &logBuffer{}, panickingSecrets{make(chan struct{})}
	logger := slog.New(slog.NewTextHandler(logged, nil))
	reports := login.NewReports(login.ReportsConfig{Refresher: login.NewRefresher(secrets, logger, mesh.now),
		Views: mesh.views, SignIns: mesh.leader, Logger: logger, Now: mesh.now, Leading: func() bool { return true }})

	ctx, cancel := context.WithCancel(t.Context())
	defer cancel()
	go func() {
		<-secrets.used
		cancel()
	}()

	if err := reports.Run(ctx); err != nil || !strings.Contains(logged.String(), "a defect") {
		t.Errorf("Run returned error %v with log %s, want no error and the panic logged", err, logged)
	}
}
