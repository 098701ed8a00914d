// Package platformtest provides a fake platform that issues OpenID Connect tokens and listens on the loopback
// address. It is only for tests.
package platformtest

import (
	"crypto"
	"crypto/ecdsa"
	"crypto/elliptic"
	"crypto/rand"
	"encoding/base64"
	"encoding/json"
	"encoding/pem"
	"maps"
	"math/big"
	"net/http"
	"net/http/httptest"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"github.com/go-jose/go-jose/v4"
)

// Subject is the subject of the tokens that [Platform.Pod] returns.
const Subject = "system:serviceaccount:mesh:iapmesh"

// Claims are the payload of a token.
type Claims = map[string]any

// Platform signs tokens, and serves its discovery document and public keys.
type Platform struct {
	URL      string // the issuer
	CA       string // the server's certificate, as PEM
	Down     atomic.Bool
	Requests atomic.Int64

	t   testing.TB
	key atomic.Pointer[jose.SigningKey]
}

// Start starts a Platform that signs with ES256, and stops it when the test ends.
func Start(t testing.TB) *Platform {
	t.Helper()
	p := &Platform{t: t}
	p.ReplaceKey()
	server := httptest.NewTLSServer(http.HandlerFunc(p.serve))
	t.Cleanup(server.Close)
	p.URL = server.URL
	p.CA = string(pem.EncodeToMemory(&pem.Block{Type: "CERTIFICATE", Bytes: server.Certificate().Raw}))
	return p
}

func (p *Platform) serve(w http.ResponseWriter, r *http.Request) {
	p.Requests.Add(1)
	switch {
	case p.Down.Load():
		w.WriteHeader(http.StatusServiceUnavailable)
	case r.URL.Path == "/.well-known/openid-configuration":
		w.Write(p.encode(Claims{"issuer": p.URL, "jwks_uri": p.URL + "/keys"}))
	default:
		w.Write([]byte(p.Keys()))
	}
}

// ReplaceKey replaces the platform's signing key with a new one.
func (p *Platform) ReplaceKey() {
	key, err := ecdsa.GenerateKey(elliptic.P256(), rand.Reader)
	p.must(err)
	p.UseKey(jose.ES256, key)
}

// UseKey is like ReplaceKey, but uses the given key.
func (p *Platform) UseKey(algorithm jose.SignatureAlgorithm, key crypto.Signer) {
	p.key.Store(&jose.SigningKey{Algorithm: algorithm, Key: key})
}

// Keys returns the platform's JSON Web Key Set.
func (p *Platform) Keys() string {
	public := p.key.Load().Key.(crypto.Signer).Public()
	return string(p.encode(jose.JSONWebKeySet{Keys: []jose.JSONWebKey{{Key: public, Use: "sig"}}}))
}

// Pod returns a new token like those that Kubernetes projects into a pod, with the claims in changes
// overridden. A nil value removes a claim.
func (p *Platform) Pod(audience string, now time.Time, changes Claims) string {
	claims := Claims{"iss": p.URL, "aud": []string{audience}, "sub": Subject, "jti": rand.Text(),
		"iat": now.Unix(), "nbf": now.Unix(), "exp": now.Add(time.Hour).Unix(),
		"kubernetes.io": Claims{"namespace": "mesh", "serviceaccount": Claims{"name": "iapmesh"}}}
	maps.Copy(claims, changes)
	maps.DeleteFunc(claims, func(_ string, value any) bool { return value == nil })
	return p.Sign(p.encode(claims))
}

// Sign returns a token with this payload.
func (p *Platform) Sign(payload []byte) string {
	signer, err := jose.NewSigner(*p.key.Load(), nil)
	p.must(err)
	signed, err := signer.Sign(payload)
	p.must(err)
	token, err := signed.CompactSerialize()
	p.must(err)
	return token
}

// Twin returns an ES256 token with its signature (r, s) replaced by (r, n - s), which is also valid and which
// anyone can compute.
func (p *Platform) Twin(token string) string {
	const size = 32
	dot := strings.LastIndexByte(token, '.') + 1
	signature, err := base64.RawURLEncoding.DecodeString(token[dot:])
	p.must(err)
	s := new(big.Int).SetBytes(signature[size:])
	s.Sub(elliptic.P256().Params().N, s).FillBytes(signature[size:])
	return token[:dot] + base64.RawURLEncoding.EncodeToString(signature)
}

func (p *Platform) encode(value any) []byte {
	text, err := json.Marshal(value)
	p.must(err)
	return text
}

func (p *Platform) must(err error) {
	if err != nil {
		p.t.Errorf("fake platform: %v", err)
	}
}
