package client_test

import (
	"crypto/ecdsa"
	"crypto/elliptic"
	"crypto/rand"
	"encoding/json"
	"fmt"
	"log"
	"net/http"
	"net/http/httptest"
	"time"

	"github.com/go-jose/go-jose/v4"
	"github.com/go-jose/go-jose/v4/jwt"

	"github.com/iapmesh/iapmesh/client"
)

// This example shows an application that greets the user who signed in to the mesh.
func Example() {
	keyServer, assertion := fakeMesh()
	defer keyServer.Close()

	// A real application sets JWKSURLs to https://wiki.example.com/.well-known/iapmesh/jwks.json.
	verifier, err := client.NewVerifier(client.VerifierConfig{
		Issuer:     "https://auth.example.com",
		Audience:   "wiki.example.com",
		JWKSURLs:   []string{keyServer.URL},
		HTTPClient: keyServer.Client(),
	})
	if err != nil {
		log.Fatal(err)
	}

	app := verifier.Middleware(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		who, _ := client.IdentityFrom(r.Context())
		fmt.Fprintln(w, "Hello,", who.Email)
	}))

	// The mesh adds this header when it forwards a request.
	r := httptest.NewRequest(http.MethodGet, "/", nil)
	r.Header.Set(client.AssertionHeader, assertion)
	w := httptest.NewRecorder()
	app.ServeHTTP(w, r)
	fmt.Print(w.Body)
	// Output: Hello, ana@example.com
}

// fakeMesh starts a server that publishes a signing key, and returns it with an assertion signed by that key.
func fakeMesh() (keyServer *httptest.Server, assertion string) {
	private, err := ecdsa.GenerateKey(elliptic.P256(), rand.Reader)
	if err != nil {
		log.Fatal(err)
	}
	key := jose.JSONWebKey{Key: private, KeyID: "k1", Algorithm: "ES256", Use: "sig"}

	options := new(jose.SignerOptions).WithType("JWT")
	signer, err := jose.NewSigner(jose.SigningKey{Algorithm: jose.ES256, Key: key}, options)
	if err != nil {
		log.Fatal(err)
	}
	assertion, err = jwt.Signed(signer).Claims(map[string]any{
		"iss": "https://auth.example.com", "aud": "wiki.example.com",
		"sub": "okta/ana", "email": "ana@example.com",
		"iat": time.Now().Unix(), "exp": time.Now().Add(time.Minute).Unix(),
	}).Serialize()
	if err != nil {
		log.Fatal(err)
	}

	return httptest.NewTLSServer(http.HandlerFunc(func(w http.ResponseWriter, _ *http.Request) {
		_ = json.NewEncoder(w).Encode(jose.JSONWebKeySet{Keys: []jose.JSONWebKey{key.Public()}})
	})), assertion
}
