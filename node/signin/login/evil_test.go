package login_test

import (
	"crypto"
	"crypto/ecdsa"
	"crypto/elliptic"
	"crypto/rand"
	"crypto/rsa"
	"encoding/json"
	"maps"
	"net/http"
	"net/http/httptest"
	"net/url"
	"strings"
	"sync/atomic"
	"testing"

	"github.com/go-jose/go-jose/v4"

	"github.com/iapmesh/iapmesh/node/signin/session"
)

// scriptedProvider is a fake OIDC provider whose responses a test can override, including with invalid
// ones.
type scriptedProvider struct {
	mesh              *testMesh
	server            *httptest.Server
	key               *ecdsa.PrivateKey
	published         crypto.PublicKey // the key published in the JWKS; it matches key unless a test changes it
	discovery         func(map[string]any)
	claims            func(map[string]any)
	sign              func(payload []byte) string
	answer            func(http.ResponseWriter) bool // overrides the token endpoint; it returns true if it has written a response
	graph             http.HandlerFunc               // handles Microsoft Graph requests
	userInfo          http.HandlerFunc               // if nil, the provider has no userinfo endpoint
	discoveryRequests atomic.Int64
	nonce             atomic.Pointer[string]
	refuse            func(prompt string) string // returns an error code for the authorization endpoint, or "" to accept the request
	prompts           chan string                // receives the prompt parameter of each authorization request
	noOffline         bool                       // rejects the offline_access scope

	refreshToken string // the refresh token to issue; if empty, none is issued
}

func (mesh *testMesh) startScriptedProvider() *scriptedProvider {
	mesh.t.Helper()
	mesh.stopClock() // the tests check token times to the second
	key, err := ecdsa.GenerateKey(elliptic.P256(), rand.Reader)
	if err != nil {
		mesh.t.Fatal(err)
	}
	e := &scriptedProvider{mesh: mesh, key: key, published: key.Public(), prompts: make(chan string, 100)}

	mux := http.NewServeMux()
	mux.HandleFunc("/.well-known/openid-configuration", func(rw http.ResponseWriter, _ *http.Request) {
		e.discoveryRequests.Add(1)
		doc := map[string]any{
			"issuer": e.server.URL, "authorization_endpoint": e.server.URL + "/authorize",
			"token_endpoint":                        e.server.URL + "/token",
			"jwks_uri":                              e.server.URL + "/keys",
			"id_token_signing_alg_values_supported": []string{"ES256", "RS256", "HS256", "none"},
		}
		if e.userInfo != nil {
			doc["userinfo_endpoint"] = e.server.URL + "/userinfo"
		}
		if e.discovery != nil {
			e.discovery(doc)
		}
		rw.Header().Set("Content-Type", "application/json")
		_ = json.NewEncoder(rw).Encode(doc)
	})
	mux.HandleFunc("/keys", func(rw http.ResponseWriter, _ *http.Request) {
		_ = json.NewEncoder(rw).Encode(
			jose.JSONWebKeySet{Keys: []jose.JSONWebKey{{Key: e.published, KeyID: "k", Use: "sig"}}})
	})
	mux.HandleFunc("/authorize", func(rw http.ResponseWriter, r *http.Request) {
		q := r.URL.Query()
		e.prompts <- q.Get("prompt")
		if e.noOffline && strings.Contains(q.Get("scope"), "offline_access") {
			http.Redirect(rw, r, q.Get("redirect_uri")+"?"+
				url.Values{"state": {q.Get("state")}, "error": {"invalid_scope"}}.Encode(), http.StatusFound)
			return
		}

		if e.refuse != nil {
			if code := e.refuse(q.Get("prompt")); code != "" {
				http.Redirect(rw, r, q.Get("redirect_uri")+"?"+
					url.Values{"state": {q.Get("state")}, "error": {code}}.Encode(), http.StatusFound)
				return
			}
		}

		nonce := q.Get("nonce")
		e.nonce.Store(&nonce)
		http.Redirect(rw, r, q.Get("redirect_uri")+"?"+url.Values{"state": {q.Get("state")},
			"code": {"c"}}.Encode(), http.StatusFound)
	})
	mux.HandleFunc("/token", func(rw http.ResponseWriter, _ *http.Request) {
		if e.answer != nil && e.answer(rw) {
			return
		}
		if e.nonce.Load() == nil { // no sign-in has begun, so this is a configuration check or a made-up token
			rw.WriteHeader(http.StatusBadRequest)
			return
		}

		now := mesh.now().Unix()
		claims := map[string]any{"iss": e.server.URL, "aud": "iapmesh", "sub": "1", "nonce": *e.nonce.Load(),
			"iat": now, "exp": now + 300}
		if e.claims != nil {
			e.claims(claims)
		}
		maps.DeleteFunc(claims, func(_ string, v any) bool { return v == nil })

		payload, err := json.Marshal(claims)
		if err != nil {
			mesh.t.Error(err)
		}
		sign := e.sign
		if sign == nil {
			sign = e.es256
		}

		rw.Header().Set("Content-Type", "application/json")
		_ = json.NewEncoder(rw).Encode(map[string]any{"access_token": "a", "token_type": "Bearer",
			"id_token": sign(payload), "refresh_token": e.refreshToken})
	})
	mux.HandleFunc("/userinfo", func(rw http.ResponseWriter, r *http.Request) { e.userInfo(rw, r) })
	mux.HandleFunc("/v1.0/", func(rw http.ResponseWriter, r *http.Request) { e.graph(rw, r) })

	e.server = mesh.serve(mux)
	mesh.apply(strings.Replace(mesh.yaml(), mesh.idps["dev"].server.URL, e.server.URL, 1))
	return e
}

func (e *scriptedProvider) signed(payload []byte, key jose.SigningKey) string {
	signer, err := jose.NewSigner(key, (&jose.SignerOptions{}).WithHeader("kid", "k"))
	if err != nil {
		e.mesh.t.Fatal(err)
	}
	s, err := signer.Sign(payload)
	if err != nil {
		e.mesh.t.Fatal(err)
	}
	token, err := s.CompactSerialize()
	if err != nil {
		e.mesh.t.Fatal(err)
	}
	return token
}

func (e *scriptedProvider) es256(payload []byte) string {
	return e.signed(payload, jose.SigningKey{Algorithm: jose.ES256, Key: e.key})
}

func TestSignInAcceptsOnlyFullyValidIDToken(t *testing.T) {
	t.Parallel()
	set := func(name string, value any) func(*scriptedProvider) {
		return func(e *scriptedProvider) { e.claims = func(c map[string]any) { c[name] = value } }
	}
	later := func(name string, seconds int64) func(*scriptedProvider) {
		return func(e *scriptedProvider) {
			e.claims = func(c map[string]any) { c[name] = e.mesh.now().Unix() + seconds }
		}
	}

	for name, test := range map[string]struct {
		spoil func(*scriptedProvider)
		ok    bool
	}{
		"as it should be": {func(*scriptedProvider) {}, true},
		"signed by RSA, as by most providers": {func(e *scriptedProvider) {
			key, err := rsa.GenerateKey(rand.Reader, 2048)
			if err != nil {
				e.mesh.t.Fatal(err)
			}
			e.published = key.Public()
			e.sign = func(payload []byte) string {
				return e.signed(payload, jose.SigningKey{Algorithm: jose.RS256, Key: key})
			}
		}, true},
		"just expired, by another clock": {later("exp", -30), true},
		"expired":                        {later("exp", -90), false},
		"issued in the future":           {later("iat", 90), false},
		"another nonce":                  {set("nonce", "x"), false},
		"no nonce":                       {set("nonce", nil), false},
		"another issuer":                 {set("iss", "https://evil.example"), false},
		"another audience":               {set("aud", "billing"), false},
		"two audiences, nobody named":    {set("aud", []string{"iapmesh", "billing"}), true},
		"two audiences, others named": {func(e *scriptedProvider) {
			e.claims = func(c map[string]any) { c["aud"], c["azp"] = []string{"iapmesh", "billing"}, "billing" }
		}, false},
		"an issuer with a slash more": {func(e *scriptedProvider) { e.claims = func(c map[string]any) { c["iss"] = e.server.URL + "/" } }, true},
		"a document with a slash more": {func(e *scriptedProvider) {
			e.discovery = func(d map[string]any) { d["issuer"] = e.server.URL + "/" }
			e.claims = func(c map[string]any) { c["iss"] = e.server.URL + "/" }
		}, true},
		"an issuer with a path more":    {func(e *scriptedProvider) { e.claims = func(c map[string]any) { c["iss"] = e.server.URL + "/x" } }, false},
		"groups elsewhere, nowhere":     {set("_claim_names", map[string]string{"groups": "src1"}), true},
		"groups elsewhere, in nonsense": {set("_claim_names", 7), true},
		"no audience":                   {set("aud", nil), false},
		"for another party":             {set("azp", "billing"), false},
		"for us, by name":               {set("azp", "iapmesh"), true},
		"no subject":                    {set("sub", nil), false},
		"a subject in two spellings":    {func(e *scriptedProvider) { e.claims = func(c map[string]any) { c["SUB"] = "2"; c["sub"] = nil } }, false},
		"another access token's hash":   {set("at_hash", "AAAAAAAAAAAAAAAAAAAAAA"), false},
		"unsigned": {func(e *scriptedProvider) {
			e.sign = func(payload []byte) string {
				return "eyJhbGciOiJub25lIn0." + strings.SplitN(e.es256(payload), ".", 3)[1] + "."
			}
		}, false},
		"signed by a secret that all know": {func(e *scriptedProvider) {
			e.sign = func(payload []byte) string {
				return e.signed(payload, jose.SigningKey{Algorithm: jose.HS256,
					Key: []byte(clientSecret + strings.Repeat("x", 32))})
			}
		}, false},
		"signed by another key": {func(e *scriptedProvider) {
			e.sign = func(payload []byte) string {
				other, err := ecdsa.GenerateKey(elliptic.P256(), rand.Reader)
				if err != nil {
					e.mesh.t.Error(err)
				}
				return e.signed(payload, jose.SigningKey{Algorithm: jose.ES256, Key: other})
			}
		}, false},
		"no id token": {func(e *scriptedProvider) { e.sign = func([]byte) string { return "" } }, false},
		"an answer without end": {func(e *scriptedProvider) {
			e.answer = func(rw http.ResponseWriter) bool {
				rw.Header().Set("Content-Type", "application/json")
				_, _ = rw.Write([]byte(`{"id_token":"` + strings.Repeat("a", 2<<20) + `"}`))
				return true
			}
		}, false},
		"a redirect": {func(e *scriptedProvider) {
			e.answer = func(rw http.ResponseWriter) bool {
				rw.Header().Set("Location", e.server.URL+"/token2")
				rw.WriteHeader(http.StatusTemporaryRedirect)
				return true
			}
		}, false},
		"an error with a secret": {func(e *scriptedProvider) {
			e.answer = func(rw http.ResponseWriter) bool {
				http.Error(rw, `{"error":"invalid_client"}`, http.StatusUnauthorized)
				return true
			}
		}, false},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			mesh := newTestMesh(t)
			e := mesh.startScriptedProvider()
			test.spoil(e)

			u := mesh.user()
			page := u.get(mesh.url("eu", "billing", "/"))
			_, has := u.Cookie(mesh.url("eu", "auth", "/"), session.CookieName)
			if has != test.ok || test.ok != (page.StatusCode == http.StatusOK) {
				t.Errorf("sign-in returned status %d with session cookie = %v, want success = %v; page: %s",
					page.StatusCode, has, test.ok, body(t, page))
			}
		})
	}
}

func TestUnsafeDiscoveryDocumentIsRejected(t *testing.T) {
	t.Parallel()
	for name, spoil := range map[string]func(map[string]any){
		"another issuer":            func(d map[string]any) { d["issuer"] = "https://evil.example" },
		"authorization in the open": func(d map[string]any) { d["authorization_endpoint"] = "http://127.0.0.1/a" },
		"tokens in the open":        func(d map[string]any) { d["token_endpoint"] = "http://127.0.0.1/t" },
		"keys from a file":          func(d map[string]any) { d["jwks_uri"] = "file:///etc/passwd" },
		"no authorization endpoint": func(d map[string]any) { d["authorization_endpoint"] = "" },
		"more than a document":      func(d map[string]any) { d["x"] = strings.Repeat("a", 2<<20) },
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			mesh := newTestMesh(t)
			e := mesh.startScriptedProvider()
			e.discovery = spoil

			for range 3 {
				mesh.expectPage(mesh.user().get(mesh.url("eu", "billing", "/")), http.StatusServiceUnavailable, "is not responding")
			}
			if n := e.discoveryRequests.Load(); n != 1 {
				t.Errorf("3 sign-ins fetched the discovery document %d times, want 1 so that users do not overload a failing provider",
					n)
			}
		})
	}
}

func TestSignInFailsAfterMidFlowRouteChangeOrTimeout(t *testing.T) {
	t.Parallel()
	t.Run("the route takes another provider", func(t *testing.T) {
		t.Parallel()
		mesh := newTestMesh(t)
		u := mesh.user()
		ticket := u.ticketURL(mesh.url("eu", "billing", "/"), ana)
		mesh.apply(strings.Replace(mesh.yaml(), "identity_providers: [dev]", "identity_providers: [other]", 1))
		mesh.expectPage(u.get(ticket), http.StatusBadRequest, "cannot be completed")
	})

	t.Run("the route is gone", func(t *testing.T) {
		t.Parallel()
		mesh := newTestMesh(t)
		u := mesh.user()
		callback := u.callbackURL(mesh.url("eu", "billing", "/"), ana)
		mesh.apply(strings.Replace(mesh.yaml(), "hosts: [billing.localhost]", "hosts: [bills.localhost]", 1))
		mesh.expectPage(u.get(callback), http.StatusNotFound, "no longer exists")
	})

	t.Run("time passes on the way to the sign-in host", func(t *testing.T) {
		t.Parallel()
		mesh := newTestMesh(t)
		u := mesh.user()
		u.stopAt("/.iapmesh/sign_in")
		at, err := u.get(mesh.url("eu", "billing", "/x")).Location()
		if err != nil {
			t.Fatal(err)
		}
		u.followRedirects()

		mesh.clock.Add(601)
		page := u.get(at.String())
		mesh.expectPage(page, http.StatusBadRequest, "open for too long")
		if got := links(t, page); len(got) != 1 || got[0] != mesh.url("eu", "billing", "/x") {
			t.Errorf("links on the timeout page = %q, want only the original URL", got)
		}
	})
}
