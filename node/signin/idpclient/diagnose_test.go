package idpclient_test

import (
	"encoding/json"
	"encoding/pem"
	"fmt"
	"log/slog"
	"net"
	"net/http"
	"net/http/httptest"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node/resource"
	"github.com/iapmesh/iapmesh/node/signin/idpclient"
	"github.com/iapmesh/iapmesh/node/state"
)

const rightSecret = "the-right-secret"

type storedSecret string

func (s storedSecret) Open(*keyring.Snapshot, string, string) ([]byte, error) { return []byte(s), nil }

// fakeProvider is an OIDC provider whose response for any path a test can replace.
type fakeProvider struct {
	answers      map[string]http.HandlerFunc
	endpoints    string   // base URL of the endpoints in the discovery document; empty for the provider's own URL
	withPort     []string // the sign-in host with the node's port
	wrongSecrets atomic.Int64
}

func refuse(w http.ResponseWriter, status int, code, description string) {
	w.Header().Set("Content-Type", "application/json")
	w.WriteHeader(status)
	fmt.Fprintf(w, `{"error":%q,"error_description":%q}`, code, description)
}

func (d *fakeProvider) ServeHTTP(w http.ResponseWriter, r *http.Request) {
	_, secret, _ := r.BasicAuth()
	switch at, path := "https://"+r.Host, r.URL.Path; {
	case d.answers[path] != nil:
		d.answers[path](w, r)
	case path == "/authorize":
		http.Redirect(w, r, r.FormValue("redirect_uri")+"?error=login_required", http.StatusFound)
	case path == "/token" && secret != rightSecret:
		d.wrongSecrets.Add(1)
		refuse(w, http.StatusUnauthorized, "invalid_client", "not "+secret[1:])
	case path == "/token":
		refuse(w, http.StatusBadRequest, "invalid_grant", "")
	case path == "/keys":
		fmt.Fprint(w, `{"keys":[{"kty":"OKP","crv":"Ed25519","x":"11qYAYKxCrfVS_7TyWQHOg7hcvPapiMlrwIaaPcHURo"}]}`)
	default:
		issuer := at
		if d.endpoints != "" {
			at = d.endpoints
		}
		_ = json.NewEncoder(w).Encode(map[string]any{"issuer": issuer, "authorization_endpoint": at + "/authorize",
			"token_endpoint": at + "/token", "jwks_uri": at + "/keys",
			"token_endpoint_auth_methods_supported": []string{"client_secret_basic"}})
	}
}

// start starts the provider. The returned function runs Diagnose against it and returns one line per check.
func (d *fakeProvider) start(t *testing.T, secret string) func() string {
	server := httptest.NewTLSServer(d)
	t.Cleanup(server.Close)

	spec := &resource.IdentityProvider{Name: "sso", OIDC: resource.OIDC{Issuer: server.URL, ClientID: "iapmesh",
		ClientSecret: resource.SecretRef{Secret: "sso-client"},
		CA:           string(pem.EncodeToMemory(&pem.Block{Type: "CERTIFICATE", Bytes: server.Certificate().Raw}))}}
	client := idpclient.New(storedSecret(secret), slog.New(slog.DiscardHandler), time.Now)

	return func() (out string) {
		for _, c := range client.Diagnose(t.Context(), &state.View{}, spec, append(d.withPort, "auth.test")) {
			out += fmt.Sprintf("%s %s: %s. %s\n", c.Result, c.Object, c.Cause, c.Remedy)
		}
		if strings.Contains(out, secret[1:]) {
			t.Errorf("the checks reveal the client secret:\n%s", out)
		}
		return out
	}
}

func TestDiagnoseReportsOKOnlyIfProviderResponseIsConclusive(t *testing.T) {
	t.Parallel()
	status := func(code int) http.HandlerFunc {
		return func(w http.ResponseWriter, _ *http.Request) { w.WriteHeader(code) }
	}
	for name, tc := range map[string]struct {
		secret, path string
		answer       http.HandlerFunc
		want         string
	}{
		"the right secret": {secret: rightSecret, want: "OK client secret"},
		"a known address":  {secret: rightSecret, want: "OK redirect address"},
		"a wrong secret":   {secret: "another-secret", want: "FINDING client secret"},
		"it looks at the code first": {"another-secret", "/token", func(w http.ResponseWriter, _ *http.Request) {
			refuse(w, http.StatusBadRequest, "invalid_grant", "")
		}, "NOT_CHECKED client secret"},
		"a firewall":         {rightSecret, "/token", status(403), "NOT_CHECKED client secret"},
		"an unknown address": {rightSecret, "/authorize", status(400), "FINDING redirect address"},
		"a form":             {rightSecret, "/authorize", status(200), "NOT_CHECKED redirect address"},
		"its own login page": {rightSecret, "/authorize", http.RedirectHandler("/login", http.StatusFound).ServeHTTP,
			"NOT_CHECKED redirect address"},
		"no keys": {rightSecret, "/keys", status(404), "FINDING identity provider"},
		"another time": {rightSecret, "/authorize", func(w http.ResponseWriter, _ *http.Request) {
			w.Header().Set("Date", time.Now().Add(time.Hour).UTC().Format(http.TimeFormat))
		}, "FINDING clock of sso"},
		"no document": {rightSecret, "/.well-known/openid-configuration", status(503), "NOT_CHECKED client secret"},
	} {
		d := &fakeProvider{answers: map[string]http.HandlerFunc{tc.path: tc.answer}}
		if got := d.start(t, tc.secret)(); !strings.Contains(got, "RESULT_"+tc.want) {
			t.Errorf("%s: want a check with %s, got:\n%s", name, tc.want, got)
		}
	}
}

func TestDiagnoseIsInconclusiveIfRedirectWithPortIsRejected(t *testing.T) {
	t.Parallel()
	d := &fakeProvider{withPort: []string{"auth.test:8443"}}
	d.answers = map[string]http.HandlerFunc{"/authorize": func(w http.ResponseWriter, r *http.Request) {
		if back := r.FormValue("redirect_uri"); strings.Contains(back, ":8443") {
			w.WriteHeader(http.StatusBadRequest)
		} else {
			http.Redirect(w, r, back+"?error=login_required", http.StatusFound)
		}
	}}

	if got := d.start(t, rightSecret)(); !strings.Contains(got, "NOT_CHECKED redirect address") ||
		!strings.Contains(got, "register https://auth.test:8443/") {
		t.Errorf("want the redirect address NOT_CHECKED, with advice to register it with the port, got:\n%v", got)
	}
}

func TestDiagnoseSendsAWrongSecretOnce(t *testing.T) {
	t.Parallel()
	d := &fakeProvider{}
	diagnose := d.start(t, rightSecret)
	if first, second := diagnose(), diagnose(); first != second || d.wrongSecrets.Load() != 1 {
		t.Errorf("Diagnose sent %d wrong secrets, want 1 and the same result from both runs:\n%s\n%s",
			d.wrongSecrets.Load(), first, second)
	}
}

func TestDiagnoseContactsOnlyTheConfiguredHost(t *testing.T) {
	t.Parallel()
	other := httptest.NewUnstartedServer(nil)
	other.Config.ConnState = func(net.Conn, http.ConnState) { t.Error("Diagnose contacted a server other than the configured host") }
	other.StartTLS()
	defer other.Close()

	away := http.RedirectHandler(other.URL, http.StatusTemporaryRedirect).ServeHTTP
	for _, d := range []*fakeProvider{
		{endpoints: other.URL},
		{answers: map[string]http.HandlerFunc{"/.well-known/openid-configuration": away}},
		{answers: map[string]http.HandlerFunc{"/keys": away, "/authorize": away, "/token": away}},
	} {
		if got := d.start(t, rightSecret)(); strings.Count(got, "RESULT_OK") > strings.Count(got, "OK clock") {
			t.Errorf("want no OK check except for the clock, got:\n%s", got)
		}
	}
}
