package app_test

import (
	"crypto/ecdsa"
	"crypto/elliptic"
	"crypto/rand"
	"encoding/json"
	"net/http"
	"net/http/httptest"
	"sync"
	"testing"
	"time"

	"github.com/go-jose/go-jose/v4"
	"github.com/go-jose/go-jose/v4/jwt"

	"github.com/iapmesh/iapmesh/dev/app"
)

const (
	issuer = "https://auth.localhost"
	group  = "echo.localhost"
)

// fakeJWKS serves a JSON Web Key Set in place of the mesh.
type fakeJWKS struct {
	t      *testing.T
	server *httptest.Server
	mu     sync.Mutex // guards keys
	keys   []jose.JSONWebKey
}

func newFakeJWKS(t *testing.T) *fakeJWKS {
	m := &fakeJWKS{t: t}
	m.server = httptest.NewTLSServer(http.HandlerFunc(func(w http.ResponseWriter, _ *http.Request) {
		m.mu.Lock()
		defer m.mu.Unlock()
		_ = json.NewEncoder(w).Encode(jose.JSONWebKeySet{Keys: m.keys})
	}))
	t.Cleanup(m.server.Close)
	return m
}

func (m *fakeJWKS) change(f func()) {
	m.mu.Lock()
	defer m.mu.Unlock()
	f()
}

func newKey(t testing.TB) *ecdsa.PrivateKey {
	key, err := ecdsa.GenerateKey(elliptic.P256(), rand.Reader)
	if err != nil {
		t.Fatal(err)
	}
	return key
}

func (m *fakeJWKS) announce(kid string) *ecdsa.PrivateKey {
	key := newKey(m.t)
	m.change(func() {
		m.keys = append(m.keys, jose.JSONWebKey{Key: key.Public(), KeyID: kid, Algorithm: "ES256", Use: "sig"})
	})
	return key
}

func (m *fakeJWKS) config() app.Config {
	return app.Config{JWKS: []string{m.server.URL}, Issuer: issuer, Audience: group, Client: m.server.Client()}
}

type token struct {
	alg    jose.SignatureAlgorithm
	key    any
	kid    string
	typ    jose.ContentType
	claims map[string]any
}

func goodToken(key any, now time.Time) token {
	return token{jose.ES256, key, "k1", "JWT", map[string]any{
		"iss": issuer, "aud": []string{group}, "sub": "dev/u1", "email": "ana@example.com", "name": "Ana Costa",
		"groups": []string{"dev/engineering"}, "sid": "s1", "iat": now.Unix(),
		"exp": now.Add(5 * time.Minute).Unix(),
	}}
}

func (tk token) sign(t testing.TB) string {
	t.Helper()
	options := (&jose.SignerOptions{}).WithType(tk.typ)
	if tk.kid != "" {
		options = options.WithHeader("kid", tk.kid)
	}

	signer, err := jose.NewSigner(jose.SigningKey{Algorithm: tk.alg, Key: tk.key}, options)
	if err != nil {
		t.Fatal(err)
	}
	s, err := jwt.Signed(signer).Claims(tk.claims).Serialize()
	if err != nil {
		t.Fatal(err)
	}
	return s
}
