package client_test

import (
	"crypto/ecdsa"
	"crypto/elliptic"
	"crypto/rand"
	"crypto/rsa"
	"encoding/json"
	"log/slog"
	"net/http"
	"net/http/httptest"
	"slices"
	"strconv"
	"strings"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/go-jose/go-jose/v4"
	"github.com/go-jose/go-jose/v4/jwt"
	"github.com/google/go-cmp/cmp"

	"github.com/iapmesh/iapmesh/client"
)

const (
	issuer = "https://auth.localhost"
	group  = "echo.localhost"
)

// fakeKeyServer serves a mesh's key set. It is the HTTP transport of its verifiers, so that they can run in
// a synctest bubble. Every host serves the same keys.
type fakeKeyServer struct {
	t       testing.TB
	mu      sync.Mutex // guards the fields below
	keys    []jose.JSONWebKey
	fetches int
	maxAge  int
	broken  map[string]string // failure mode by host: "down", "hangs" or "redirects"
}

func newFakeKeyServer(t testing.TB) *fakeKeyServer {
	return &fakeKeyServer{t: t, maxAge: 60, broken: map[string]string{}}
}

func (m *fakeKeyServer) RoundTrip(r *http.Request) (*http.Response, error) {
	w := httptest.NewRecorder()
	var state string
	m.change(func() {
		m.fetches++
		switch state = m.broken[r.URL.Host]; state {
		case "down":
			w.WriteHeader(http.StatusBadGateway)
		case "redirects":
			http.Redirect(w, r, "http://elsewhere", http.StatusFound)
		default:
			w.Header().Set("Cache-Control", "public, max-age="+strconv.Itoa(m.maxAge))
			_ = json.NewEncoder(w).Encode(jose.JSONWebKeySet{Keys: append([]jose.JSONWebKey{}, m.keys...)})
		}
	})

	if state == "hangs" {
		<-r.Context().Done()
		return nil, r.Context().Err()
	}
	return w.Result(), nil
}

func (m *fakeKeyServer) change(f func()) {
	m.mu.Lock()
	defer m.mu.Unlock()
	f()
}

func (m *fakeKeyServer) fetched() int {
	m.mu.Lock()
	defer m.mu.Unlock()
	return m.fetches
}

func newKey(t testing.TB) *ecdsa.PrivateKey {
	key, err := ecdsa.GenerateKey(elliptic.P256(), rand.Reader)
	if err != nil {
		t.Fatal(err)
	}
	return key
}

func (m *fakeKeyServer) publishKey(kid string) *ecdsa.PrivateKey {
	key := newKey(m.t)
	m.change(func() {
		m.keys = append(m.keys, jose.JSONWebKey{Key: key.Public(), KeyID: kid, Algorithm: "ES256", Use: "sig"})
	})
	return key
}

func (m *fakeKeyServer) verifier(urls ...string) *client.Verifier {
	v, err := client.NewVerifier(client.VerifierConfig{Issuer: issuer, Audience: group, JWKSURLs: urls,
		HTTPClient: &http.Client{Transport: m}, Logger: slog.New(slog.DiscardHandler)})
	if err != nil {
		m.t.Fatal(err)
	}
	return v
}

// checkStatus signs a new assertion with the given key, and checks the HTTP status that the verifier
// responds with.
func (m *fakeKeyServer) checkStatus(v *client.Verifier, key *ecdsa.PrivateKey, kid string, want int, what string) {
	m.t.Helper()
	tk := goodToken(key, time.Now())
	tk.kid = kid
	if got, _ := serve(v, tk.sign(m.t)); got != want {
		m.t.Errorf("%s: status %d, want %d", what, got, want)
	}
	synctest.Wait() // lets the fetches from the other URLs finish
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

func request(assertions ...string) *http.Request {
	r := httptest.NewRequest(http.MethodGet, "http://echo.localhost/x", nil)
	for _, a := range assertions {
		r.Header.Add(client.AssertionHeader, a)
	}
	return r
}

// serve sends a request through the middleware. It returns the status and the identity that the wrapped
// handler saw, or nil if the handler did not run.
func serve(v *client.Verifier, assertions ...string) (status int, seen *client.Identity) {
	w := httptest.NewRecorder()
	v.Middleware(http.HandlerFunc(func(_ http.ResponseWriter, r *http.Request) {
		who, _ := client.IdentityFrom(r.Context())
		seen = &who
	})).ServeHTTP(w, request(assertions...))
	return w.Code, seen
}

func TestVerifierAcceptsOnlyValidAssertions(t *testing.T) {
	t.Parallel()
	now := time.Now()
	m := newFakeKeyServer(t)
	key := m.publishKey("k1")
	rsaKey, err := rsa.GenerateKey(rand.Reader, 2048)
	if err != nil {
		t.Fatal(err)
	}
	m.change(func() {
		m.keys = append(m.keys,
			jose.JSONWebKey{Key: rsaKey.Public(), KeyID: "rsa", Algorithm: "RS256", Use: "sig"},
			jose.JSONWebKey{Key: newKey(t).Public(), KeyID: "encryption", Use: "enc"})
	})
	v := m.verifier("https://eu")

	tk := goodToken(key, now)
	tk.claims["groups_incomplete"] = true
	tk.claims["acr"] = "phr"
	tk.claims["preferred_username"] = "ana"
	tk.claims["device"] = map[string]string{"authority": "laptops", "id": "C02XK1", "serial": "1f"}
	claims, _ := json.Marshal(tk.claims)
	want := &client.Identity{Subject: "dev/u1", Email: "ana@example.com", Name: "Ana Costa", SessionID: "s1",
		Groups: []string{"dev/engineering"}, GroupsIncomplete: true, Claims: claims, ACR: "phr", Username: "ana",
		Device: &client.Device{Authority: "laptops", ID: "C02XK1", Serial: "1f"}}
	if _, got := serve(v, tk.sign(t)); !cmp.Equal(got, want) {
		t.Fatalf("identity differs (-want +got):\n%s", cmp.Diff(want, got))
	}
	if _, ok := client.IdentityFrom(t.Context()); ok {
		t.Error("IdentityFrom returned an identity for a context that did not pass the middleware, want none")
	}

	claim := func(name string, value any) string {
		tk := goodToken(key, now)
		if tk.claims[name] = value; value == nil {
			delete(tk.claims, name)
		}
		return tk.sign(t)
	}
	other := func(change func(*token)) string {
		tk := goodToken(key, now)
		change(&tk)
		return tk.sign(t)
	}
	parts := strings.Split(goodToken(key, now).sign(t), ".")
	tampered := []byte(parts[1])
	tampered[20] ^= 1

	for _, test := range []struct {
		name       string
		assertions []string
		reason     string
	}{
		{"none", nil, "no X-Iapmesh"},
		{"two", []string{goodToken(key, now).sign(t), goodToken(key, now).sign(t)}, "2 X-Iapmesh"},
		{"no token", []string{"hello"}, "parse"},
		{"too long", []string{strings.Repeat("a", 1<<20+1)}, "is too large"},
		{"tampered payload", []string{parts[0] + "." + string(tampered) + "." + parts[2]}, "verify"},
		{"signature of another token",
			[]string{parts[0] + "." + parts[1] + "." + strings.Split(claim("jti", "x"), ".")[2]}, "verify"},
		{"no signature", []string{parts[0] + "." + parts[1] + "."}, "verify"},
		{"alg none", []string{"eyJhbGciOiJub25lIiwidHlwIjoiSldUIn0." + parts[1] + "."}, "parse"},
		{"another key", []string{other(func(tk *token) { tk.key = newKey(t) })}, "verify"},
		{"RS256", []string{other(func(tk *token) { tk.alg, tk.key, tk.kid = jose.RS256, rsaKey, "rsa" })}, "parse"},
		{"HS256 by the public key",
			[]string{other(func(tk *token) { tk.alg, tk.key = jose.HS256, publicBytes(t, key) })}, "parse"},
		{"encryption key", []string{other(func(tk *token) { tk.kid = "encryption" })}, "not in any of the mesh's key sets"},
		{"unknown key", []string{other(func(tk *token) { tk.kid = "k2" })}, "not in any of the mesh's key sets"},
		{"no key id", []string{other(func(tk *token) { tk.kid = "" })}, "has no key ID"},
		{"a session token", []string{other(func(tk *token) { tk.typ = "iapmesh-session+jwt" })}, "type"},
		{"another issuer", []string{claim("iss", "https://auth.example.com")}, "issuer"},
		{"another audience", []string{claim("aud", "billing.localhost")}, "audience"},
		{"no audience", []string{claim("aud", nil)}, "audience"},
		{"expired", []string{claim("exp", now.Add(-61*time.Second).Unix())}, "expired"},
		{"no expiry", []string{claim("exp", nil)}, "lacks"},
		{"no issue time", []string{claim("iat", nil)}, "lacks"},
		{"no subject", []string{claim("sub", nil)}, "lacks"},
		{"from the future", []string{claim("iat", now.Add(4*time.Minute).Unix())}, "issued in the future"},
		{"not yet valid", []string{claim("nbf", now.Add(4*time.Minute).Unix())}, "not valid yet"},
	} {
		who, err := v.Verify(request(test.assertions...))
		if err == nil || who.Subject != "" || !strings.Contains(err.Error(), test.reason) {
			t.Errorf("%s: Verify = %+v, %v; want an error with %q", test.name, who, err, test.reason)
		}
		if status, seen := serve(v, test.assertions...); status != http.StatusUnauthorized || seen != nil {
			t.Errorf("%s: status = %d and the handler saw %+v, want 401 without calling the handler", test.name, status, seen)
		}
	}

	for name, assertion := range map[string]string{
		"audience among others": claim("aud", []string{"a", group}),
		"within the leeway":     claim("exp", now.Add(-time.Second).Unix()),
		"no groups":             claim("groups", nil),
		"many groups":           claim("groups", slices.Repeat([]string{"dev/engineering"}, 2000)),
	} {
		if _, err := v.Verify(request(assertion)); err != nil {
			t.Errorf("%s: Verify rejected a valid assertion: %v", name, err)
		}
	}
}

func TestNewVerifierRefusesWeakConfig(t *testing.T) {
	t.Parallel()
	for name, c := range map[string]client.VerifierConfig{
		"no issuer":   {Audience: group, JWKSURLs: []string{"https://eu"}},
		"no audience": {Issuer: issuer, JWKSURLs: []string{"https://eu"}},
		"no key set":  {Issuer: issuer, Audience: group},
		"plain HTTP":  {Issuer: issuer, Audience: group, JWKSURLs: []string{"https://eu", "http://us"}},
	} {
		if _, err := client.NewVerifier(c); err == nil {
			t.Errorf("%s: NewVerifier accepted the configuration, want an error", name)
		}
	}
}

// The tests below use synctest and are not parallel, because they sign tokens. See CONTRIBUTING.md.

func TestVerifierFollowsKeyRotationAndRevocation(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		m := newFakeKeyServer(t)
		first := m.publishKey("k1")
		v := m.verifier("https://eu", "https://us")

		m.checkStatus(v, first, "k1", 200, "first key")
		m.checkStatus(v, first, "k1", 200, "cached key")

		second := m.publishKey("k2")
		m.checkStatus(v, second, "k2", 401, "new key within a second of a fetch")
		if n := m.fetched(); n != 2 {
			t.Errorf("key set fetches = %d, want 2, one per URL: unknown key IDs must not let anyone trigger more fetches", n)
		}

		time.Sleep(time.Second)
		m.checkStatus(v, second, "k2", 200, "new key")

		m.change(func() { m.keys, m.broken["us"], m.maxAge = m.keys[1:], "down", 5 })
		time.Sleep(time.Minute)
		m.checkStatus(v, first, "k1", 401, "revoked key that an address which is down once had")
		m.checkStatus(v, second, "k2", 200, "remaining key")

		m.change(func() { m.keys = nil })
		time.Sleep(5 * time.Second)
		m.checkStatus(v, second, "k2", 401, "last key revoked, after jwks_max_age")
	})
}

func TestVerifierUsesCachedKeysForAnHourIfKeyServersAreDown(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		m := newFakeKeyServer(t)
		key := m.publishKey("k1")
		m.broken["us"], m.broken["moved"] = "hangs", "redirects"
		m.checkStatus(m.verifier("https://us"), key, "k1", 503, "no answer")
		m.checkStatus(m.verifier("https://moved"), key, "k1", 503, "redirect")

		v := m.verifier("https://us", "https://eu")
		within := func(limit time.Duration, what string) {
			t.Helper()
			started := time.Now()
			if m.checkStatus(v, key, "k1", 200, what); time.Since(started) > limit {
				t.Errorf("%s: verification took %s, want at most %s", what, time.Since(started), limit)
			}
			time.Sleep(2 * time.Minute)
		}

		within(0, "one address hangs")
		within(0, "one address hangs, and the keys are old")
		m.change(func() { m.broken["eu"] = "hangs" })
		within(time.Second, "all addresses hang")
		time.Sleep(time.Hour)
		m.checkStatus(v, key, "k1", 503, "keys older than an hour")
	})
}

func TestOtherRequestsDoNotDelayUnknownKeyFetch(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		m := newFakeKeyServer(t)
		m.broken["us"] = "hangs"
		v, tk := m.verifier("https://us", "https://eu"), goodToken(newKey(t), time.Now())
		assertion := tk.sign(t)

		var requests sync.WaitGroup
		for range 10 {
			requests.Go(func() {
				started := time.Now()
				if got, _ := serve(v, assertion); got != 401 || time.Since(started) > 10*time.Second {
					t.Errorf("got status %d after %s, want 401 within 10s", got, time.Since(started))
				}
			})
			time.Sleep(3 * time.Second)
		}
		requests.Wait()
	})
}

func FuzzAssertion(f *testing.F) {
	m := newFakeKeyServer(f)
	tk := goodToken(m.publishKey("k1"), time.Now())
	tk.claims["exp"] = time.Now().Add(24 * time.Hour).Unix()
	good, v := tk.sign(f), m.verifier("https://eu")
	payload := strings.Split(good, ".")[1]
	for _, seed := range []string{"", "a.b.c", good, good[:len(good)-2], "eyJhbGciOiJub25lIn0." + payload + ".",
		`{"payload":"e30"}`} {
		f.Add(seed)
	}

	want, err := v.Verify(request(good))
	if err != nil {
		f.Fatal(err)
	}
	f.Fuzz(func(t *testing.T, assertion string) {
		// An ECDSA signature can be varied without the key, but the signed claims cannot.
		if who, err := v.Verify(request(assertion)); err == nil && !cmp.Equal(who, want) {
			t.Errorf("Verify accepted %q with the identity %+v, want only the identity that was signed", assertion, who)
		}
	})
}

func FuzzParseKeys(f *testing.F) {
	good, err := json.Marshal(jose.JSONWebKeySet{Keys: []jose.JSONWebKey{{Key: newKey(f).Public(),
		KeyID: "k1"}}})
	if err != nil {
		f.Fatal(err)
	}
	private, err := json.Marshal(jose.JSONWebKeySet{Keys: []jose.JSONWebKey{{Key: newKey(f), KeyID: "k1"}}})
	if err != nil {
		f.Fatal(err)
	}

	for _, seed := range [][]byte{good, private, nil, []byte(`{}`), []byte(`{"keys":[{}]}`),
		[]byte(`{"keys":[null,1,{"kty":"EC","crv":"P-256","x":"AA","y":"AA","kid":"a"}]}`)} {
		f.Add(seed)
	}

	f.Fuzz(func(t *testing.T, data []byte) {
		keys, err := client.ParseKeys(data)
		if err != nil && keys != nil {
			t.Error("ParseKeys returned both keys and an error, want only one of them")
		}
		for kid, key := range keys {
			if _, err := key.ECDH(); kid == "" || err != nil { // ECDH rejects a point that is not on the curve
				t.Errorf("ParseKeys returned key %q, want a non-empty ID and a valid point; error: %v", kid, err)
			}
		}
	})
}

// publicBytes returns the public key as an uncompressed point (SEC 1). An application with an algorithm
// confusion bug would use these bytes as an HMAC key.
func publicBytes(t *testing.T, key *ecdsa.PrivateKey) []byte {
	t.Helper()
	b, err := key.PublicKey.Bytes()
	if err != nil {
		t.Fatal(err)
	}
	return b
}
