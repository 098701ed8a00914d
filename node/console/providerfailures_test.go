package console_test

import (
	"bytes"
	"cmp"
	"crypto/ecdsa"
	"crypto/elliptic"
	"crypto/rand"
	"encoding/json"
	"io"
	"maps"
	"net/http"
	"net/url"
	"regexp"
	"slices"
	"strings"
	"sync"
	"testing"

	"github.com/go-jose/go-jose/v4"

	"github.com/iapmesh/iapmesh/audit"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
	"github.com/iapmesh/iapmesh/testkit/must"
	"github.com/iapmesh/iapmesh/testkit/nodetest"
	"github.com/iapmesh/iapmesh/testkit/tier"
)

// Applications, the console and "iapmesh admin login" must handle each identity provider failure the same
// way: they retry in the same cases, and an administrator can find the reason by the request ID on the
// error page.
func TestAppsConsoleAndCLIHandleProviderFailuresAlike(t *testing.T) {
	t.Parallel()
	tier.Long(t)

	refuse := func(code, description string) url.Values {
		return url.Values{"error": {code}, "error_description": {description}}
	}
	cases := []struct {
		name         string
		script       providerScript
		otherAccount bool // the user clicks "Use another account"

		prompts     []string // the prompts that the provider must receive; default: one request without a prompt
		page        string
		reason      string // in the log and the audit log, but not on the page; empty if the sign-in succeeds
		unavailable bool
	}{
		{name: "user is not assigned",
			script: providerScript{callback: refuse("access_denied",
				"User is not assigned to the client application")},
			page: "dev responded: access_denied.", reason: "User is not assigned to the client application"},
		{name: "internal error",
			script: providerScript{callback: refuse("server_error", "The directory is offline")},
			page:   "dev responded: server_error.", reason: "The directory is offline"},
		{name: "authentication class is unavailable",
			script: providerScript{callback: refuse("unmet_authentication_requirements", "No passkey is enrolled")},
			reason: "No passkey is enrolled"},
		{name: "account picker is unsupported", otherAccount: true,
			script:  providerScript{callback: refuse("invalid_request", "Bad prompt"), onlyPrompt: "select_account"},
			prompts: []string{"select_account", "login"}},
		{name: "every prompt is unsupported", otherAccount: true,
			script:  providerScript{callback: refuse("invalid_request", "Bad prompt")},
			prompts: []string{"select_account", "login"},
			page:    "dev responded: invalid_request.", reason: "Bad prompt"},
		{name: "user cancels the account picker", otherAccount: true,
			script:  providerScript{callback: refuse("access_denied", "The user cancelled")},
			prompts: []string{"select_account"},
			page:    "dev responded: access_denied.", reason: "The user cancelled"},
		{name: "reply names another issuer",
			script: providerScript{callback: url.Values{"iss": {"https://other.example"}}},
			page:   "expired", reason: "it does not come from provider dev"},
		{name: "code is rejected",
			script: providerScript{tokenStatus: http.StatusBadRequest, tokenError: "invalid_grant"},
			page:   "dev sent an invalid response.", reason: "invalid_grant"},
		{name: "token endpoint fails",
			script: providerScript{tokenStatus: http.StatusInternalServerError, tokenError: "server_error"},
			reason: "its token endpoint answers server_error", unavailable: true},
		{name: "token endpoint is rate limited",
			script: providerScript{tokenStatus: http.StatusTooManyRequests, tokenError: "quota_exceeded"},
			reason: "quota_exceeded", unavailable: true},
		{name: "ID token has the wrong nonce",
			script: providerScript{nonce: "wrong"},
			page:   "dev sent an invalid response.", reason: "nonce"},
	}

	log := &nodeLog{T: t}
	mesh := nodetest.StartWithConsole(log, "eu-west")
	provider, west := useScriptedProvider(mesh), mesh.In("eu-west")

	entryPoints := []struct{ name, origin, signIn, target string }{
		{"application", west.URL(nodetest.EchoHost, ""), "/.iapmesh/sign_in", "/whoami"},
		{"console", west.Console(""), "/sign-in", "/keys"},
		{"admin login", west.Console(""), "/sign-in", cliLoginPath},
	}

	requestID := regexp.MustCompile(`[0-9a-f-]{32,}`)
	wantAudited := map[string]string{} // reasons by request ID
	for _, at := range entryPoints {
		for _, tc := range cases {
			t.Run(at.name+"/"+tc.name, func(t *testing.T) {
				start := at.origin + at.target
				if tc.otherAccount {
					start = at.origin + at.signIn + "?account=other&rd=" + url.QueryEscape(at.target)
				}
				provider.setScript(tc.script)
				user := signedOutUser(t, mesh, west)
				page := user.read(user.browser.Get(t.Context(), start))

				wantPrompts := tc.prompts
				if wantPrompts == nil {
					wantPrompts = []string{""}
				}
				if got := provider.receivedPrompts(); !slices.Equal(got, wantPrompts) {
					t.Errorf("the provider received the prompts %q, want %q", got, wantPrompts)
				}

				if tc.reason == "" {
					if page.StatusCode != http.StatusOK || page.Request.URL.RequestURI() != at.target {
						t.Errorf("sign-in ended with %s at %s, want 200 at the target page: %s",
							page.Status, page.Request.URL.Path, page.text)
					}
					return
				}

				if page.StatusCode < http.StatusBadRequest ||
					(page.StatusCode >= http.StatusInternalServerError) != tc.unavailable ||
					!strings.Contains(page.text, tc.page) || strings.Contains(page.text, tc.reason) {
					t.Errorf("want a refusal with %q and without %q: %s: %s", tc.page, tc.reason, page.Status, page.text)
				}
				id := requestID.FindString(page.text)
				if id == "" || !log.hasLine(id, tc.reason) {
					t.Fatalf("no log line has the request ID %q and %q", id, tc.reason)
				}
				wantAudited[id] = tc.reason
			})
		}
	}
	if t.Failed() {
		return
	}

	mesh.Eventually("the audit log has the reason for each refusal", func() bool {
		for _, found := range mesh.Records(&iapmeshv1.QueryRequest{}) {
			r := must.Get(audit.Decode(found.Record))
			if r.Decision == audit.Deny && r.Detail["provider"] == "dev" &&
				strings.Contains(r.Reason, wantAudited[r.RequestID]) {
				delete(wantAudited, r.RequestID)
			}
		}
		return len(wantAudited) == 0
	})
}

// providerScript says how a scriptedProvider fails. With the zero value, it signs in an owner of the console.
type providerScript struct {
	callback    url.Values // added to the query of the callback
	onlyPrompt  string     // if set, callback applies only to requests with this prompt
	tokenStatus int
	tokenError  string
	nonce       string
}

// scriptedProvider is an OpenID provider that shows no pages.
type scriptedProvider struct {
	mu      sync.Mutex
	script  providerScript
	prompts []string
}

func (p *scriptedProvider) setScript(s providerScript) {
	p.mu.Lock()
	defer p.mu.Unlock()
	p.script, p.prompts = s, nil
}

func (p *scriptedProvider) receivedPrompts() []string {
	p.mu.Lock()
	defer p.mu.Unlock()
	return p.prompts
}

// useScriptedProvider replaces the mesh's provider "dev", and enables the CLI login.
func useScriptedProvider(mesh *nodetest.Mesh) *scriptedProvider {
	p := &scriptedProvider{}
	key := must.Get(ecdsa.GenerateKey(elliptic.P256(), rand.Reader))
	signer := must.Get(jose.NewSigner(jose.SigningKey{Algorithm: jose.ES256,
		Key: jose.JSONWebKey{Key: key, KeyID: "k"}}, nil))

	server := mesh.Serve(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		p.mu.Lock()
		defer p.mu.Unlock()
		w.Header().Set("Content-Type", "application/json")
		issuer, s, reply := "https://"+r.Host, p.script, json.NewEncoder(w).Encode

		switch r.URL.Path {
		case "/.well-known/openid-configuration":
			reply(map[string]any{"issuer": issuer, "authorization_endpoint": issuer + "/authorize",
				"token_endpoint": issuer + "/token", "jwks_uri": issuer + "/keys",
				"id_token_signing_alg_values_supported": []string{"ES256"}})

		case "/keys":
			reply(jose.JSONWebKeySet{Keys: []jose.JSONWebKey{{Key: key.Public(), KeyID: "k", Use: "sig"}}})

		case "/authorize":
			p.prompts = append(p.prompts, r.FormValue("prompt"))
			// The code carries the claims that the token endpoint needs.
			back := url.Values{"state": {r.FormValue("state")},
				"code": {r.FormValue("client_id") + " " + r.FormValue("nonce")}}
			if s.onlyPrompt == "" || s.onlyPrompt == r.FormValue("prompt") {
				maps.Copy(back, s.callback)
			}
			http.Redirect(w, r, r.FormValue("redirect_uri")+"?"+back.Encode(), http.StatusFound)

		case "/token":
			client, nonce, issued := strings.Cut(r.FormValue("code"), " ")
			if !issued || s.tokenStatus != 0 {
				if s.tokenStatus == http.StatusTooManyRequests {
					w.Header().Set("Retry-After", "60") // longer than a sign-in waits
				}
				w.WriteHeader(cmp.Or(s.tokenStatus, http.StatusBadRequest))
				reply(map[string]string{"error": cmp.Or(s.tokenError, "invalid_grant")})
				return
			}
			now := mesh.Now().Unix()
			claims := must.Get(json.Marshal(map[string]any{"iss": issuer, "aud": client, "sub": "ana", "iat": now,
				"exp": now + 300, "nonce": cmp.Or(s.nonce, nonce), "groups": []string{"engineering"}}))
			reply(map[string]string{"access_token": "a", "token_type": "Bearer",
				"id_token": must.Get(must.Get(signer.Sign(claims)).CompactSerialize())})

		default:
			http.NotFound(w, r)
		}
	}))

	config := regexp.MustCompile(`https://127\.0\.0\.1:\d+`).ReplaceAllString(mesh.Configuration(), server.URL)
	mesh.Apply(strings.Replace(config, "name: mesh\n", "name: mesh\nconsole: {hosts: ["+nodetest.ConsoleHost+
		"], owners: [dev/engineering], command_line: true}\n", 1))
	return p
}

// nodeLog is a testing.TB that collects the log of a mesh's nodes.
type nodeLog struct {
	*testing.T

	mu   sync.Mutex
	text bytes.Buffer
}

func (l *nodeLog) NodeLog() io.Writer { return l }

func (l *nodeLog) Write(b []byte) (int, error) {
	l.mu.Lock()
	defer l.mu.Unlock()
	return l.text.Write(b)
}

func (l *nodeLog) hasLine(id, text string) bool {
	l.mu.Lock()
	defer l.mu.Unlock()
	return slices.ContainsFunc(strings.Split(l.text.String(), "\n"), func(line string) bool {
		return strings.Contains(line, id) && strings.Contains(line, text)
	})
}
