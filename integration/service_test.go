package integration_test

import (
	"crypto/ecdsa"
	"crypto/elliptic"
	"crypto/rand"
	"crypto/tls"
	"encoding/json"
	"encoding/pem"
	"net/http"
	"net/http/httptest"
	"strings"
	"testing"
	"time"

	"github.com/go-jose/go-jose/v4"

	"github.com/iapmesh/iapmesh/testkit/nodetest"
)

// A job gets a token from its platform, and uses it to call an application through every region.
func TestServiceWithPlatformTokenIsServedInEveryRegion(t *testing.T) {
	t.Parallel()
	mesh := nodetest.Start(t, "eu-west", "us-east", "ap-south")
	key, err := ecdsa.GenerateKey(elliptic.P256(), rand.Reader)
	if err != nil {
		t.Fatal(err)
	}

	fetched := make(chan struct{}, 100)
	var issuer string
	platform := httptest.NewTLSServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		if r.URL.Path == "/keys" {
			_ = json.NewEncoder(w).Encode(jose.JSONWebKeySet{Keys: []jose.JSONWebKey{{Key: key.Public(), KeyID: "k"}}})
			fetched <- struct{}{}
			return
		}
		_ = json.NewEncoder(w).Encode(map[string]string{"issuer": issuer, "jwks_uri": issuer + "/keys"})
	}))
	defer platform.Close()
	issuer = platform.URL

	application := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		_, _ = w.Write([]byte(r.Header.Get("X-Forwarded-User")))
	}))
	defer application.Close()

	ca := pem.EncodeToMemory(&pem.Block{Type: "CERTIFICATE", Bytes: platform.Certificate().Raw})
	mesh.Apply(`
kind: Service
name: job
tokens:
- issuer: ` + issuer + `
  claims: {project: shop}
  ca: |
    ` + strings.ReplaceAll(strings.TrimSpace(string(ca)), "\n", "\n    ") + `
---
kind: Route
name: jobs
hosts: [jobs.localhost]
upstreams: [{url: "` + application.URL + `"}]
allow: [{services: [job]}]
assertion: {claim_headers: {X-Forwarded-User: subject}}
`)

	for range 4 { // the three proxies and the leader, which would warn of a failure, all fetch the keys before any request
		<-fetched
	}

	signer, err := jose.NewSigner(jose.SigningKey{Algorithm: jose.ES256,
		Key: jose.JSONWebKey{Key: key, KeyID: "k"}}, nil)
	if err != nil {
		t.Fatal(err)
	}
	claims, err := json.Marshal(map[string]any{"iss": issuer, "aud": "https://jobs.localhost", "project": "shop",
		"iat": time.Now().Unix(), "exp": time.Now().Add(time.Hour).Unix()})
	if err != nil {
		t.Fatal(err)
	}
	signed, err := signer.Sign(claims)
	if err != nil {
		t.Fatal(err)
	}
	token, err := signed.CompactSerialize()
	if err != nil {
		t.Fatal(err)
	}

	client := &http.Client{Transport: &http.Transport{TLSClientConfig: &tls.Config{InsecureSkipVerify: true}}}
	defer client.CloseIdleConnections()
	call := func(r *nodetest.Region) int {
		t.Helper()
		req, err := http.NewRequestWithContext(t.Context(), http.MethodGet, r.URL("127.0.0.1", "/"), nil)
		if err != nil {
			t.Fatal(err)
		}
		req.Host = "jobs.localhost"
		req.Header.Set("Authorization", "Bearer "+token)
		res, err := client.Do(req)
		if err != nil {
			t.Fatal(err)
		}
		res.Body.Close()
		return res.StatusCode
	}

	for _, r := range mesh.Regions() {
		if status := call(r); status != http.StatusOK {
			t.Errorf("status of the service's request at %s = %d, want 200", r.Name, status)
		}
	}

	mesh.Block("service/job")
	for _, r := range mesh.Regions() {
		mesh.Eventually(r.Name+" refuses the service", func() bool { return call(r) == http.StatusUnauthorized })
	}
}
