package secretstore_test

import (
	"encoding/json"
	"fmt"
	"net/http"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/keyring/secretstore"
	"github.com/iapmesh/iapmesh/testkit/must"
)

// fakeVaultKV is a fake KV version 2 engine with one secret. It follows Vault's API documentation.
type fakeVaultKV struct {
	versions          []map[string]any
	mayRead           bool
	mayWrite          bool
	race              bool // another client writes just before each write
	busy              int  // the number of initial requests that get a 503
	returnsWrongValue bool
}

func (k *fakeVaultKV) serve(w http.ResponseWriter, _ int, r recordedRequest) {
	refuse := func(code int, why ...string) {
		w.WriteHeader(code)
		_ = json.NewEncoder(w).Encode(map[string]any{"errors": append([]string{}, why...)})
	}

	if k.busy > 0 {
		k.busy--
		refuse(http.StatusServiceUnavailable, "Vault is sealed")
		return
	}
	if r.header.Get("X-Vault-Token") != "s.token" || r.header.Get("X-Vault-Request") != "true" ||
		!strings.HasPrefix(r.path, "/v1/secret/data/iapmesh/edge") {
		refuse(http.StatusForbidden, "permission denied")
		return
	}

	meta := func() map[string]any {
		return map[string]any{"version": len(k.versions), "created_time": "2026-11-25T12:00:00Z",
			"deletion_time": "", "destroyed": false}
	}
	switch r.method {
	case http.MethodGet:
		switch {
		case !k.mayRead:
			refuse(http.StatusForbidden, "1 error occurred:\n\t* permission denied\n\n")
		case len(k.versions) == 0:
			refuse(http.StatusNotFound)
		default:
			data := k.versions[len(k.versions)-1]
			if k.returnsWrongValue {
				data = map[string]any{"key": "another"}
			}
			_ = json.NewEncoder(w).Encode(map[string]any{"data": map[string]any{"data": data, "metadata": meta()}})
		}
	case http.MethodPut, http.MethodPost:
		var req struct {
			Data    map[string]any
			Options struct{ CAS *int }
		}
		if err := json.Unmarshal([]byte(r.body), &req); err != nil {
			refuse(http.StatusBadRequest, "no JSON: "+r.body)
			return
		}
		if k.race {
			k.versions = append(k.versions, map[string]any{"other": "theirs"})
		}
		switch {
		case !k.mayWrite:
			refuse(http.StatusForbidden, "permission denied for "+r.body) // the error quotes the request, including the secret
		case req.Options.CAS != nil && *req.Options.CAS != len(k.versions):
			refuse(http.StatusBadRequest, "check-and-set parameter did not match the current version")
		default:
			k.versions = append(k.versions, req.Data)
			_ = json.NewEncoder(w).Encode(map[string]any{"data": meta()})
		}
	default:
		refuse(http.StatusMethodNotAllowed, "unsupported operation")
	}
}

func vaultConfig(t testing.TB, address string) secretstore.Config {
	t.Helper()
	token := filepath.Join(t.TempDir(), "token")
	must.Do(t, os.WriteFile(token, []byte("s.token\n"), 0o600))
	c := secretstore.Config{Vault: secretstore.Vault{Address: address, Mount: "secret", Path: "iapmesh/edge"}}
	c.Vault.Token.File = token
	return c
}

func TestVaultStoresKey(t *testing.T) {
	t.Setenv("VAULT_TOKEN", "s.another") // the store must ignore these environment variables
	t.Setenv("VAULT_NAMESPACE", "elsewhere")
	t.Setenv("VAULT_ADDR", "http://127.0.0.1:1")

	for name, tc := range map[string]struct {
		engine   fakeVaultKV
		versions int
		other    bool // whether the existing field "other" must be preserved
	}{
		"for the first time": {fakeVaultKV{mayRead: true, mayWrite: true}, 1, false},
		"beside another field": {fakeVaultKV{mayRead: true, mayWrite: true,
			versions: []map[string]any{{"other": "ours", "key": "old"}}}, 2, true},
		"by a token that only writes": {fakeVaultKV{mayWrite: true, versions: []map[string]any{{"key": "old"}}}, 2, false},
		"after a moment":              {fakeVaultKV{mayRead: true, mayWrite: true, busy: 1}, 1, false},
	} {
		t.Run(name, func(t *testing.T) {
			engine := tc.engine
			s, ca := serveTLS(t, engine.serve)
			c := vaultConfig(t, s.URL)
			c.Vault.CAFile = ca
			secret := newSecret(t)

			must.Do(t, newSecretStore(t, c).Put(t.Context(), secret))
			last := engine.versions[len(engine.versions)-1]
			if last["key"] != secret.String() || (last["other"] == "ours") != tc.other ||
				len(engine.versions) != tc.versions {
				t.Errorf("%d versions, the latest with %d fields; want %d versions, the latest with the key and any existing field",
					len(engine.versions), len(last), tc.versions)
			}

			s.onlyInBodies(t, secret)
			for _, r := range s.requests() {
				if r.header.Get("X-Vault-Namespace") != "" {
					t.Error("a request used the namespace from VAULT_NAMESPACE, want no namespace")
				}
			}

			if !tc.engine.mayRead {
				return
			}
			must.Do(t, newSecretStore(t, c).Put(t.Context(), secret))
			if len(engine.versions) != tc.versions {
				t.Error("storing the same key again created another version, want none")
			}
		})
	}
}

func TestVaultUsesConfiguredNamespaceAndField(t *testing.T) {
	t.Parallel()
	engine := fakeVaultKV{mayRead: true, mayWrite: true}
	s := serve(t, engine.serve)
	c := vaultConfig(t, s.URL)
	c.Vault.Namespace, c.Vault.Field = "team", "provisioning_key"
	secret := newSecret(t)

	must.Do(t, newSecretStore(t, c).Put(t.Context(), secret))
	if engine.versions[0]["provisioning_key"] != secret.String() ||
		s.requests()[0].header.Get("X-Vault-Namespace") != "team" {
		t.Errorf("namespace header = %q; want \"team\", and the key in the field provisioning_key",
			s.requests()[0].header.Get("X-Vault-Namespace"))
	}
}

func TestVaultReportsFailures(t *testing.T) {
	t.Parallel()
	for name, tc := range map[string]struct {
		engine   fakeVaultKV
		kind     fault.Kind
		wantText string
	}{
		"no permission": {fakeVaultKV{mayRead: true}, fault.Denied, "not shown, because it contains the key"},
		"somebody else was faster": {fakeVaultKV{mayRead: true, mayWrite: true, race: true}, fault.Unavailable,
			"did not match"},
		"sealed": {fakeVaultKV{mayRead: true, mayWrite: true, busy: 100}, fault.Unavailable, "sealed"},
		"another thing comes back": {fakeVaultKV{mayRead: true, mayWrite: true, returnsWrongValue: true}, fault.Unavailable,
			"a different value than was written"},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			engine, secret := tc.engine, newSecret(t)
			s := serve(t, engine.serve)
			err := newSecretStore(t, vaultConfig(t, s.URL)).Put(t.Context(), secret)
			wantError(t, name, err, tc.kind, tc.wantText, secret)
		})
	}

	secret := newSecret(t)
	s, _ := serveTLS(t, (&fakeVaultKV{mayRead: true, mayWrite: true}).serve)
	wantError(t, "a server that nobody vouches for", newSecretStore(t, vaultConfig(t, s.URL)).Put(t.Context(),
		secret), fault.Unavailable, "certificate", secret)
	if n := len(s.requests()); n != 0 {
		t.Errorf("the server with an untrusted certificate received %d requests, want 0", n)
	}

	away := serve(t, (&fakeVaultKV{mayRead: true, mayWrite: true}).serve)
	redirect := serve(t, func(w http.ResponseWriter, _ int, r recordedRequest) {
		w.Header().Set("Location", away.URL+r.path)
		w.WriteHeader(http.StatusTemporaryRedirect)
	})

	if err := newSecretStore(t, vaultConfig(t, redirect.URL)).Put(t.Context(), secret); err == nil {
		t.Error("Put succeeded after a redirect, want an error")
	}
	for _, r := range away.requests() {
		if containsSecret(fmt.Sprint(r), secret) {
			t.Error("the secret was sent to the target of a redirect")
		}
	}
}
