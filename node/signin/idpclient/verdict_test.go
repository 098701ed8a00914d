package idpclient_test

import (
	"encoding/pem"
	"fmt"
	"log/slog"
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

func TestProviderFailureIsReportedUntilRepaired(t *testing.T) {
	t.Parallel()
	status := func(code int) http.HandlerFunc {
		return func(w http.ResponseWriter, _ *http.Request) { w.WriteHeader(code) }
	}
	wrongClient := func(w http.ResponseWriter, _ *http.Request) {
		refuse(w, http.StatusUnauthorized, "invalid_client", "")
	}
	const document = "/.well-known/openid-configuration"
	for name, tc := range map[string]struct {
		path               string
		answer             http.HandlerFunc
		unused, discovered bool
		newSecret          bool   // whether a new client secret is stored after Diagnose
		want               string // one digit per step: the number of failures after Diagnose, after a retry, and after the repair and a retry
	}{
		"a wrong secret":     {path: "/token", answer: wrongClient, want: "110"},
		"two wrong secrets":  {path: "/token", answer: wrongClient, newSecret: true, want: "1010"},
		"no route uses it":   {path: "/token", answer: wrongClient, unused: true, want: "000"},
		"an unknown address": {path: "/authorize", answer: status(400), want: "110"},
		"a firewall":         {path: "/authorize", answer: status(403), want: "000"},
		"a refused scope": {path: "/authorize", want: "110",
			answer: http.RedirectHandler("/?error=invalid_scope", http.StatusFound).ServeHTTP},
		"the sign-in page is down":    {path: "/authorize", answer: status(503), want: "010"},
		"the token endpoint is down":  {path: "/token", answer: status(503), want: "010"},
		"no keys":                     {path: "/keys", answer: status(404), want: "010"},
		"no document":                 {path: document, answer: status(503), want: "010"},
		"the node knows the document": {path: document, answer: status(503), discovered: true, want: "000"},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			var broken atomic.Bool
			server := httptest.NewTLSServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
				if broken.Load() && r.URL.Path == tc.path {
					tc.answer(w, r)
				} else {
					new(fakeProvider).ServeHTTP(w, r)
				}
			}))
			defer server.Close()

			spec := &resource.IdentityProvider{Name: "sso", OIDC: resource.OIDC{Issuer: server.URL, ClientID: "iapmesh",
				ClientSecret: resource.SecretRef{Secret: "sso-client"},
				CA:           string(pem.EncodeToMemory(&pem.Block{Type: "CERTIFICATE", Bytes: server.Certificate().Raw}))}}
			view := &state.View{Keyring: &keyring.Snapshot{}, Config: &resource.Configuration{
				Settings:  &resource.Settings{SignInHost: "auth.test"},
				Providers: map[string]*resource.IdentityProvider{"sso": spec}}}
			if !tc.unused {
				view.Config.Routes = []*resource.Route{{IdentityProviders: []string{"sso"}}}
			}

			now := time.Now()
			client := idpclient.New(storedSecret(rightSecret), slog.New(slog.DiscardHandler),
				func() time.Time { return now })
			if tc.discovered {
				if _, err := client.Provider(t.Context(), spec); err != nil {
					t.Fatal(err)
				}
			}

			var got strings.Builder
			broken.Store(true)
			client.Diagnose(t.Context(), view, spec, []string{"auth.test"})
			fmt.Fprint(&got, len(client.Failures(view)))
			if tc.newSecret {
				view.Keyring.Secrets = map[string]*keyring.Secret{
					keyring.GroupProxies + "/" + keyring.UserSecret("sso-client"): {Ciphertext: []byte("new")}}
				fmt.Fprint(&got, len(client.Failures(view)))
			}

			for _, still := range []bool{true, false} {
				broken.Store(still)
				now = now.Add(30 * time.Second)
				client.Retry(t.Context(), view)
				fmt.Fprint(&got, len(client.Failures(view)))
			}

			if got.String() != tc.want {
				t.Errorf("number of failures per step = %s, want %s", &got, tc.want)
			}
		})
	}
}
