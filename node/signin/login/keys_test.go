package login_test

import (
	"crypto/ecdsa"
	"crypto/elliptic"
	"crypto/rand"
	"fmt"
	"net/http"
	"sync/atomic"
	"testing"

	"github.com/go-jose/go-jose/v4"
)

func TestSignInToleratesUnusableAndRotatedProviderKeys(t *testing.T) {
	t.Parallel()
	mesh := newTestMesh(t)
	e := mesh.startScriptedProvider()
	var published atomic.Pointer[[]byte] // the published key; while nil, the JWKS endpoint returns 502
	keys := mesh.serve(http.HandlerFunc(func(w http.ResponseWriter, _ *http.Request) {
		if published.Load() == nil {
			w.WriteHeader(http.StatusBadGateway)
			return
		}
		fmt.Fprintf(w, `{"keys": [{"kty": "AKP"}, {"kty": "RSA", "n": "!"}, %s]}`, *published.Load())
	}))
	e.discovery = func(doc map[string]any) { doc["jwks_uri"] = keys.URL }

	billing := mesh.url("eu", "billing", "/")
	mesh.expectPage(mesh.user().get(billing), http.StatusServiceUnavailable, "dev")

	for range 2 { // the provider rotates its key while the clock stands still
		var err error
		if e.key, err = ecdsa.GenerateKey(elliptic.P256(), rand.Reader); err != nil {
			t.Fatal(err)
		}
		entry, err := jose.JSONWebKey{Key: e.key.Public(), KeyID: "k"}.MarshalJSON()
		if err != nil {
			t.Fatal(err)
		}
		published.Store(&entry)
		mesh.expectSignedIn(mesh.user().get(billing))
	}
}
