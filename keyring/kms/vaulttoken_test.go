//go:build !nocloud

package kms_test

import (
	"io"
	"net/http"
	"net/http/httptest"
	"strings"
	"testing"

	"github.com/iapmesh/iapmesh/keyring/kms"
)

// The responses were taken from Vault 2.0.1, with unused fields omitted.
func TestRenewVaultTokenReturnsRemainingTTLAndLifetime(t *testing.T) {
	const (
		token    = "hvs.CAESIJtesttokentesttoken"
		periodic = `{"data":{"ttl":10,"creation_ttl":60,"period":60,"renewable":true}}`
		renewed  = `{"auth":{"lease_duration":60,"renewable":true}}`
		denied   = ""
	)

	for name, tc := range map[string]struct {
		token, lookup, renew string
		left, lifetime       float64 // in seconds
		fails                bool
	}{
		"periodic": {token, periodic, renewed, 60, 60, false},
		"at its maximum": {token, `{"data":{"ttl":10,"creation_ttl":60,"renewable":true}}`,
			`{"auth":{"lease_duration":10,"renewable":true}}`, 10, 60, false},
		"not renewable": {token, `{"data":{"ttl":10,"creation_ttl":60,"renewable":false}}`, denied, 10, 60, false},
		"root":          {token, `{"data":{"ttl":0,"creation_ttl":0}}`, denied, 0, 0, false},

		"may only renew":     {token, denied, renewed, 60, 60, false},
		"may only look up":   {token, periodic, denied, 10, 60, true},
		"expired":            {token, denied, denied, 0, 0, true},
		"a malformed answer": {token, `{}`, `{}`, 0, 0, false},
		"an agent has it":    {"", periodic, renewed, 0, 0, false},
	} {
		server := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
			body := map[string]string{
				"/v1/auth/token/lookup-self": tc.lookup, "/v1/auth/token/renew-self": tc.renew,
			}[r.URL.Path]
			if body == denied || r.Header.Get("X-Vault-Token") != tc.token {
				w.WriteHeader(http.StatusForbidden)
				body = `{"errors":["permission denied for ` + token + `"]}`
			}
			io.WriteString(w, body)
		}))
		t.Setenv("VAULT_SERVER_URL", server.URL)
		t.Setenv("VAULT_SERVER_TOKEN", "")
		t.Setenv("VAULT_AGENT_ADDR", "")
		t.Setenv("VAULT_TOKEN", tc.token)

		left, lifetime, err := kms.RenewVaultToken(t.Context(), kms.Config{Timeout: generousTimeout})
		server.Close()

		if left.Seconds() != tc.left || lifetime.Seconds() != tc.lifetime || (err != nil) != tc.fails {
			t.Errorf("%s: RenewVaultToken = %v left of %v, error %v; want %v s left of %v s, error = %v",
				name, left, lifetime, err, tc.left, tc.lifetime, tc.fails)
		}
		if err != nil && strings.Contains(err.Error(), token) {
			t.Errorf("%s: the error leaks the token: %v", name, err)
		}
	}
}
