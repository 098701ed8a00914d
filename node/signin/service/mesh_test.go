package service_test

import (
	"crypto"
	"crypto/ecdsa"
	"crypto/ed25519"
	"crypto/elliptic"
	"crypto/rand"
	"crypto/rsa"
	"encoding/json"
	"encoding/pem"
	"maps"
	"net/http"
	"net/http/httptest"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"github.com/go-jose/go-jose/v4"

	"github.com/iapmesh/iapmesh/internal/revision"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node/resource"
	"github.com/iapmesh/iapmesh/node/signin/service"
	"github.com/iapmesh/iapmesh/node/signin/session"
	"github.com/iapmesh/iapmesh/node/state"
)

const (
	host       = "shop.example.com"
	routesYAML = `
kind: Route
name: shop
hosts: [shop.example.com, pay.example.com]
upstreams: [{url: "http://10.0.0.5:8080"}]
allow: [{anyone: true}]
---
`
)

// platform is a fake token issuer, such as a CI system. It signs tokens and can serve its public keys.
type platform struct {
	t       testing.TB
	key     crypto.Signer
	id      string
	server  *httptest.Server // nil until serve is called
	fetches atomic.Int64
	asked   chan struct{} // receives a value for each key fetch, unless it is full
	down    atomic.Bool
}

func newPlatform(t testing.TB, id string) *platform {
	t.Helper()
	key, err := ecdsa.GenerateKey(elliptic.P256(), rand.Reader)
	if err != nil {
		t.Fatal(err)
	}
	return &platform{t: t, key: key, id: id, asked: make(chan struct{}, 1)}
}

// serve makes the platform an issuer with a discovery document, and returns its address.
func (p *platform) serve() string {
	p.server = httptest.NewTLSServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		switch {
		case p.down.Load():
			w.WriteHeader(http.StatusBadGateway)
		case r.URL.Path == "/.well-known/openid-configuration":
			_ = json.NewEncoder(w).Encode(map[string]string{"issuer": p.server.URL, "jwks_uri": p.server.URL + "/keys"})
		default:
			p.fetches.Add(1)
			select {
			case p.asked <- struct{}{}:
			default:
			}
			_, _ = w.Write([]byte(p.keys()))
		}
	}))
	p.t.Cleanup(p.server.Close)
	return p.server.URL
}

// ca returns the server's certificate, indented for a YAML block.
func (p *platform) ca() string {
	text := pem.EncodeToMemory(&pem.Block{Type: "CERTIFICATE", Bytes: p.server.Certificate().Raw})
	return strings.ReplaceAll(strings.TrimSpace(string(text)), "\n", "\n      ")
}

// keys returns the public keys as a JSON Web Key Set.
func (p *platform) keys() string {
	set := jose.JSONWebKeySet{Keys: []jose.JSONWebKey{{Key: p.key.Public(), KeyID: p.id, Use: "sig"}}}
	text, err := json.Marshal(set)
	if err != nil {
		p.t.Fatal(err)
	}
	return string(text)
}

// sign signs claims with the platform's key.
func (p *platform) sign(claims string) string {
	p.t.Helper()
	algorithm := jose.ES256
	switch p.key.(type) {
	case *rsa.PrivateKey:
		algorithm = jose.RS256
	case ed25519.PrivateKey:
		algorithm = jose.EdDSA
	}
	return signWith(p.t, algorithm, jose.JSONWebKey{Key: p.key, KeyID: p.id}, "JWT", claims)
}

func signWith(t testing.TB, a jose.SignatureAlgorithm, key any, typ, claims string) string {
	t.Helper()
	signer, err := jose.NewSigner(jose.SigningKey{Algorithm: a, Key: key},
		(&jose.SignerOptions{}).WithType(jose.ContentType(typ)))
	if err != nil {
		t.Fatal(err)
	}

	signed, err := signer.Sign([]byte(claims))
	if err != nil {
		t.Fatal(err)
	}
	token, err := signed.CompactSerialize()
	if err != nil {
		t.Fatal(err)
	}
	return token
}

// claimsAt returns the JSON claims with iat, nbf and exp set so that they are valid at now, and with
// changes applied. A nil value in changes removes the claim.
func claimsAt(t testing.TB, now time.Time, claims string, changes map[string]any) string {
	t.Helper()
	all := map[string]any{}
	if err := json.Unmarshal([]byte(claims), &all); err != nil {
		t.Fatal(err)
	}

	all["iat"], all["nbf"], all["exp"] = now.Unix(), now.Unix()-5, now.Add(time.Hour).Unix()
	maps.Copy(all, changes)
	maps.DeleteFunc(all, func(_ string, value any) bool { return value == nil })

	text, err := json.Marshal(all)
	if err != nil {
		t.Fatal(err)
	}
	return string(text)
}

// mesh is a mesh state that tests can change. It implements service.Views.
type mesh struct {
	t       testing.TB
	now     time.Time // the time at the start of the test
	passed  atomic.Int64
	records keyring.Contents
	config  *resource.Configuration
	view    *state.View
	changed chan struct{}
}

func (m *mesh) Load() *state.View        { return m.view }
func (m *mesh) Changed() <-chan struct{} { return m.changed }
func (m *mesh) clock() time.Time         { return m.now.Add(time.Duration(m.passed.Load())) }
func (m *mesh) later(d time.Duration)    { m.passed.Add(int64(d)) }

func newMesh(t testing.TB, yaml string) *mesh {
	t.Helper()
	m := &mesh{t: t, now: time.Date(2026, 12, 1, 12, 0, 0, 0, time.UTC), changed: make(chan struct{}),
		records: keyring.Contents{Revocations: map[keyring.RevocationKind]map[string]*keyring.Revocation{
			keyring.RevokeSubject: {}}}}
	m.apply(yaml)
	return m
}

func (m *mesh) apply(yaml string) {
	m.t.Helper()
	docs, err := resource.Parse("mesh.yaml", []byte(routesYAML+yaml))
	if err != nil {
		m.t.Fatal(err)
	}
	config, err := resource.Compile(docs, nil)
	if err != nil {
		m.t.Fatal(err)
	}
	m.config = config
	m.publishView()
}

// publishView builds a new view from the current records and configuration.
func (m *mesh) publishView() {
	at := revision.Revision{Epoch: 1, Index: 10}
	m.view = &state.View{Revision: at, Keyring: keyring.NewSnapshot(at, m.records), Config: m.config}
}

func (m *mesh) verifier() *service.Verifier {
	return service.New(service.Config{Views: m, Now: m.clock})
}

func (m *mesh) verify(v *service.Verifier, at, token string) (*session.Session, error) {
	return v.Verify(m.t.Context(), m.view, service.Call{Host: at}, token)
}
