package kubesecret_test

import (
	"crypto/ed25519"
	"encoding/json"
	"encoding/pem"
	"errors"
	"fmt"
	"net/http"
	"net/http/httptest"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"github.com/go-jose/go-jose/v4"
	"github.com/go-jose/go-jose/v4/jwt"

	"github.com/iapmesh/iapmesh/cmd/iapmesh/internal/kubesecret"
)

// handlerTransport is an http.RoundTripper that passes every request to a handler instead of the network.
type handlerTransport struct{ http.Handler }

func (i handlerTransport) RoundTrip(r *http.Request) (*http.Response, error) {
	w := httptest.NewRecorder()
	i.ServeHTTP(w, r)
	return w.Result(), nil
}

// The fake servers follow "Service account issuer discovery" in the Kubernetes documentation. TestHelmChartInstallsAndUpgradesOnRealAPIServer in
// e2e uses a real API server.
func TestIssuerDiscoversURLAndKeys(t *testing.T) {
	t.Parallel()
	newKey := func() (ed25519.PrivateKey, string) {
		public, private, err1 := ed25519.GenerateKey(nil)
		set, err2 := json.Marshal(jose.JSONWebKeySet{Keys: []jose.JSONWebKey{{Key: public}}})
		if err := errors.Join(err1, err2); err != nil {
			t.Fatal(err)
		}
		return private, string(set)
	}

	key, matchingKeys := newKey()
	_, otherKeys := newKey()
	const inCluster, managed = "https://kubernetes.default.svc.cluster.local", "https://oidc.cloud.test/id/A"

	for _, c := range []struct {
		name, issuer      string
		inside, published string // key sets served by the API server and by the public issuer; empty means 403
		keys, failure     string
	}{
		{name: "the name in the cluster", issuer: inCluster, inside: matchingKeys, published: matchingKeys, keys: matchingKeys},
		{name: "another name of the API server", issuer: "https://127.0.0.1:6443", inside: matchingKeys, keys: matchingKeys},
		{name: "a public issuer", issuer: managed, inside: matchingKeys, published: matchingKeys},
		{name: "a public issuer, and no right to ask the API server", issuer: managed, published: matchingKeys},
		{name: "a public issuer out of reach", issuer: managed, inside: matchingKeys, failure: "answers 403"},
		{name: "a public issuer with other keys", issuer: managed, inside: matchingKeys, published: otherKeys, failure: "no key of"},
		{name: "no right to read the keys", issuer: inCluster, published: matchingKeys, failure: "403 Forbidden"},
		{name: "other keys", issuer: inCluster, inside: otherKeys, failure: "no key of"},
		{name: "no key set", issuer: inCluster, inside: "<html>", failure: "not a JSON Web Key Set"},
		{name: "no URL", issuer: "rke", inside: matchingKeys, failure: "not an https URL"},
	} {
		t.Run(c.name, func(t *testing.T) {
			t.Parallel()
			serve := func(set string) http.HandlerFunc {
				return func(w http.ResponseWriter, r *http.Request) {
					switch {
					case set == "":
						w.WriteHeader(http.StatusForbidden)
					case strings.HasSuffix(r.URL.Path, "/.well-known/openid-configuration"):
						fmt.Fprintf(w, `{"issuer": %q, "jwks_uri": %q}`, c.issuer, c.issuer+"/keys")
					default:
						fmt.Fprint(w, set)
					}
				}
			}

			server := httptest.NewTLSServer(serve(c.inside))
			defer server.Close()

			got, err := clientOf(t, server, key, c.issuer).Issuer(t.Context(),
				&http.Client{Transport: handlerTransport{serve(c.published)}})
			switch {
			case c.failure != "":
				if err == nil || !strings.Contains(err.Error(), c.failure) {
					t.Errorf("Issuer: got error %v, want one containing %q", err, c.failure)
				}
			case err != nil || got.URL != c.issuer || string(got.Keys) != c.keys:
				t.Errorf("Issuer = %s with keys %q, error %v; want the token's issuer with keys %q",
					got.URL, got.Keys, err, c.keys)
			}
		})
	}
}

func clientOf(t *testing.T, server *httptest.Server, key ed25519.PrivateKey, issuer string) *kubesecret.Client {
	t.Helper()
	signer, err := jose.NewSigner(jose.SigningKey{Algorithm: jose.EdDSA, Key: key}, nil)
	if err != nil {
		t.Fatal(err)
	}
	token, err := jwt.Signed(signer).Claims(jwt.Claims{Issuer: issuer}).Serialize()

	dir := t.TempDir()
	for name, text := range map[string][]byte{
		"token": []byte(token), "namespace": []byte("mesh"),
		"ca.crt": pem.EncodeToMemory(&pem.Block{Type: "CERTIFICATE", Bytes: server.Certificate().Raw}),
	} {
		err = errors.Join(err, os.WriteFile(filepath.Join(dir, name), text, 0o600))
	}
	if err != nil {
		t.Fatal(err)
	}

	client, err := kubesecret.New(server.Listener.Addr().String(), dir)
	if err != nil {
		t.Fatal(err)
	}
	return client
}
