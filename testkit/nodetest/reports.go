package nodetest

import (
	"crypto/rand"
	"encoding/json"
	"io"
	"net/http"
	"net/url"
	"strings"
	"sync/atomic"
	"time"
)

// ProviderSessions returns the IDs of a user's sessions at the identity provider, newest first.
func (m *Mesh) ProviderSessions(user string) []string { return m.services.provider.SessionIDs(user) }

// ProviderIssuer returns the identity provider's issuer URL.
func (m *Mesh) ProviderIssuer() string { return m.services.issuer }

// LogoutToken returns a logout token from the identity provider for user sub and session sid. An empty sub or
// sid is omitted. If change is not nil, it can modify the claims before they are signed.
func (m *Mesh) LogoutToken(sub, sid string, change func(claims map[string]any)) string {
	m.t.Helper()
	claims := map[string]any{"iss": m.services.issuer, "aud": clientID, "jti": rand.Text(),
		"iat": m.now().Unix(), "exp": m.now().Add(2 * time.Minute).Unix(),
		"events": map[string]any{"http://schemas.openid.net/event/backchannel-logout": struct{}{}}}
	if sub != "" {
		claims["sub"] = strings.TrimPrefix(sub, "dev/")
	}
	if sid != "" {
		claims["sid"] = sid
	}
	if change != nil {
		change(claims)
	}

	token, err := m.services.provider.SignReport(claims)
	m.must("sign a report", err)
	return token
}

// ReportLogout sends a logout token to the region on behalf of the identity provider, and returns the
// response's status and body.
func (r *Region) ReportLogout(token string) (status int, body string) {
	r.mesh.t.Helper()
	return r.report(http.MethodPost, "backchannel_logout", "application/x-www-form-urlencoded", "",
		url.Values{"logout_token": {token}}.Encode())
}

// SCIM sends a SCIM request to the region on behalf of the identity provider, and returns the response's
// status and body.
func (r *Region) SCIM(method, path, request string) (status int, body string) {
	r.mesh.t.Helper()
	return r.report(method, "scim/v2/"+path, "application/scim+json", clientSeed, request)
}

func (r *Region) report(method, path, contentType, bearer, content string) (status int, body string) {
	r.mesh.t.Helper()
	req, err := http.NewRequestWithContext(r.mesh.t.Context(), method,
		r.URL(SignInHost, "/.iapmesh/providers/dev/"+path), strings.NewReader(content))
	r.mesh.must("make a request", err)
	req.Header.Set("Content-Type", contentType)
	req.Header.Set("Authorization", "Bearer "+bearer)

	resp, err := r.mesh.services.browser().Client.Do(req)
	r.mesh.must("report to "+r.Name, err)
	defer resp.Body.Close()
	answer, err := io.ReadAll(resp.Body)
	r.mesh.must("read the answer", err)
	return resp.StatusCode, string(answer)
}

// transmitter adds a Shared Signals transmitter to the identity provider. It publishes the location of the
// provider's keys, and serves events when the leader polls for them.
type transmitter struct {
	http.Handler // the provider
	issuer       string
	events       chan string            // event tokens waiting to be polled
	unacked      atomic.Pointer[string] // the last event, resent until it is acknowledged (RFC 8936)
	acked        chan string            // IDs of acknowledged events
	down         atomic.Bool            // if true, the provider responds with 503

	tokenEndpoint atomic.Pointer[http.HandlerFunc] // if not nil, it replaces the provider's token endpoint
}

func (t *transmitter) ServeHTTP(w http.ResponseWriter, r *http.Request) {
	if t.down.Load() {
		http.Error(w, "down for maintenance", http.StatusServiceUnavailable)
		return
	}

	if serve := t.tokenEndpoint.Load(); serve != nil && strings.HasSuffix(r.URL.Path, "/token") {
		serve.ServeHTTP(w, r)
		return
	}

	switch r.URL.Path {
	case "/.well-known/ssf-configuration":
		_ = json.NewEncoder(w).Encode(map[string]string{"issuer": t.issuer, "jwks_uri": t.issuer + "/keys"})
	case "/poll":
		var pollRequest struct{ Ack []string }
		if json.NewDecoder(r.Body).Decode(&pollRequest) != nil ||
			r.Header.Get("Authorization") != "Bearer "+clientSeed {
			w.WriteHeader(http.StatusUnauthorized)
			return
		}

		for _, id := range pollRequest.Ack {
			if t.unacked.Swap(nil) != nil {
				t.acked <- id
			}
		}

		if t.unacked.Load() == nil {
			select {
			case token := <-t.events:
				t.unacked.Store(&token)
			case <-time.After(time.Second):
			case <-r.Context().Done():
			}
		}

		sets := map[string]string{}
		if token := t.unacked.Load(); token != nil {
			sets["event"] = *token
		}
		_ = json.NewEncoder(w).Encode(map[string]any{"sets": sets})
	default:
		t.Handler.ServeHTTP(w, r)
	}
}

// ShareSignals configures Shared Signals, so that the leader polls the identity provider and the provider can
// also push events.
func (m *Mesh) ShareSignals() {
	m.t.Helper()
	m.Apply(strings.Replace(m.services.yaml(), "name: dev\n", "name: dev\nshared_signals:\n  audience: mesh\n"+
		"  endpoint_url: "+m.services.issuer+"/poll\n  token: {secret: dev-client}\n", 1))
}

// Signal returns a security event token signed by the identity provider.
func (m *Mesh) Signal(event string, subject map[string]any, change func(claims map[string]any)) string {
	m.t.Helper()
	return m.LogoutToken("", "", func(claims map[string]any) {
		delete(claims, "exp")
		claims["aud"], claims["sub_id"] = "mesh", subject
		claims["events"] = map[string]any{"https://schemas.openid.net/secevent/" + event: struct{}{}}
		if change != nil {
			change(claims)
		}
	})
}

// FetchSignal queues an event for the leader to poll, and waits until the leader acknowledges it.
func (m *Mesh) FetchSignal(token string) {
	m.t.Helper()
	m.services.transmitter.events <- token
	select {
	case <-m.services.transmitter.acked:
	case <-time.After(Patience):
		m.t.Fatal("the leader did not acknowledge an event")
	}
}

// SendSignal pushes an event to the region on behalf of the identity provider, and returns the response's
// status and body. It retries after a 503, which a node returns during an election.
func (r *Region) SendSignal(bearer, token string) (status int, body string) {
	r.mesh.t.Helper()
	await(slowPoll, func() bool {
		status, body = r.report(http.MethodPost, "events", "application/secevent+jwt", bearer, token)
		return status != http.StatusServiceUnavailable
	})
	return status, body
}

// SignalToken is the bearer token with which the identity provider pushes events.
const SignalToken = clientSeed
