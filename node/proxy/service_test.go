package proxy_test

import (
	"crypto/ecdsa"
	"crypto/elliptic"
	"crypto/rand"
	"encoding/json"
	"net/http"
	"net/netip"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/coder/websocket"
	"github.com/go-jose/go-jose/v4"

	"github.com/iapmesh/iapmesh/audit"
	"github.com/iapmesh/iapmesh/audit/auditfacts"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node/signin/service"
	"github.com/iapmesh/iapmesh/testkit/waittest"
)

// servicesYAML defines the service ci, which authenticates with a key or with tokens from a CI platform.
// KEYS is replaced with the platform's JWK set.
const servicesYAML = `---
kind: Service
name: ci
groups: [builds]
tokens:
- issuer: https://ci.example.com
  claims: {repository: shop}
  keys: 'KEYS'
---
kind: Route
name: shop
hosts: [shop.example.com]
upstreams: [{url: http://APP}]
identity_providers: [okta]
allow: [{groups: [service/builds], methods: read}, {users: [okta/00u1]}]
assertion: {claim_headers: {X-Forwarded-User: user, X-Forwarded-Groups: groups}}
---
kind: Route
name: other
hosts: [other.example.com]
upstreams: [{url: http://APP}]
allow: [{services: [ci]}]
`

// serviceFixture is a test mesh together with the credentials of the service ci.
type serviceFixture struct {
	*testMesh
	yaml     string
	key      keyring.ProvisioningSecret
	platform *ecdsa.PrivateKey
}

func newServiceFixture(t testing.TB, o options) *serviceFixture {
	t.Helper()
	s := &serviceFixture{}
	var err error
	if s.platform, err = ecdsa.GenerateKey(elliptic.P256(), rand.Reader); err != nil {
		t.Fatal(err)
	}
	keys, err := json.Marshal(jose.JSONWebKeySet{Keys: []jose.JSONWebKey{{Key: s.platform.Public(), KeyID: "k"}}})
	if err != nil {
		t.Fatal(err)
	}

	s.yaml = routesYAML + strings.Replace(servicesYAML, "KEYS", string(keys), 1)
	o.routes = s.yaml
	s.testMesh = newTestMesh(t, o)

	if s.key, err = keyring.GenerateKey([32]byte{1}, rand.Reader); err != nil {
		t.Fatal(err)
	}
	k, err := keyring.IssueKey(keyring.KeyRequest{PublicKey: s.key.PublicKey(), Service: "ci",
		Now: s.now.Add(-time.Hour)})
	if err != nil {
		t.Fatal(err)
	}
	s.editKey(func(c *keyring.Key) { *c = k })
	return s
}

func (s *serviceFixture) editKey(change func(*keyring.Key)) {
	s.commit(func(c *keyring.Contents) {
		k := keyring.Key{}
		if have := c.Keys[s.key.ID()]; have != nil {
			k = *have
		}
		change(&k)
		c.Keys = map[string]*keyring.Key{k.ID: &k}
	})
}

func (s *serviceFixture) block(subject string) {
	s.commit(func(c *keyring.Contents) {
		c.Revocations[keyring.RevokeSubject][subject] = &keyring.Revocation{Kind: keyring.RevokeSubject, Value: subject,
			Revision: s.at, At: s.now, Block: true}
	})
}

// keyToken returns a token signed with the service's key.
func (s *serviceFixture) keyToken(host string, issued time.Time) string {
	s.t.Helper()
	token, err := service.SignToken(s.key, host, issued, issued.Add(time.Hour))
	if err != nil {
		s.t.Fatal(err)
	}
	return token
}

// platformToken returns a token issued by the CI platform.
func (s *serviceFixture) platformToken(host, repository string) string {
	s.t.Helper()
	signer, err := jose.NewSigner(jose.SigningKey{Algorithm: jose.ES256,
		Key: jose.JSONWebKey{Key: s.platform, KeyID: "k"}}, nil)
	if err != nil {
		s.t.Fatal(err)
	}

	claims, err := json.Marshal(map[string]any{"iss": "https://ci.example.com", "aud": "https://" + host,
		"repository": repository, "iat": s.now.Unix(), "exp": s.now.Add(time.Hour).Unix()})
	if err != nil {
		s.t.Fatal(err)
	}

	signed, err := signer.Sign(claims)
	if err != nil {
		s.t.Fatal(err)
	}
	token, err := signed.CompactSerialize()
	if err != nil {
		s.t.Fatal(err)
	}
	return token
}

func (s *serviceFixture) call(method, host, authorization string, cookie *http.Cookie) response {
	s.t.Helper()
	r := s.request(method, host, "/", cookie)
	r.Header.Set("Authorization", authorization)
	return s.do(r)
}

func TestServiceIdentityReachesApplicationAndAuditLog(t *testing.T) {
	t.Parallel()
	s := newServiceFixture(t, options{})
	const host = "shop.example.com"

	for name, token := range map[string]string{"key": s.keyToken(host, s.now), "platform": s.platformToken(host, "shop")} {
		for _, authorization := range []string{"Bearer " + token, basic(token)} {
			e := s.call(http.MethodGet, host, authorization, nil).echo(t)
			if e.Headers.Get("X-Forwarded-User") != "service/ci" || e.Headers.Get("X-Forwarded-Groups") != "service/builds" ||
				strings.Count(e.Headers.Get("X-Iapmesh-Jwt-Assertion"), ".") != 2 || e.Headers.Get("Authorization") != "" {
				t.Errorf("%s token: the application got headers %v, want user service/ci, group service/builds, an assertion and no Authorization",
					name, e.Headers)
			}
		}
		if res := s.call(http.MethodPost, host, "Bearer "+token, nil); res.code() != "denied" {
			t.Errorf("%s token: POST got status %d, body %s; want the code denied", name, res.StatusCode, res.body)
		}
	}

	for _, r := range s.awaitRecords("decision", 6) {
		if r.Actor.Subject != "service/ci" || !strings.HasPrefix(r.Actor.SessionID, "service/") ||
			r.Decision == "deny" && (!slices.Equal(r.Actor.Groups, []string{"service/builds"}) ||
				!strings.HasSuffix(r.Reason, "shop#0 would allow it with method GET or HEAD or OPTIONS")) {
			t.Errorf("audit record = %+v, want subject service/ci, a service session and, if denied, the groups and the allowed methods",
				r)
		}
	}
}

func TestInvalidServiceTokensAreRefused(t *testing.T) {
	t.Parallel()
	const host = "shop.example.com"
	key := func(change func(*keyring.Key)) func(*serviceFixture) {
		return func(s *serviceFixture) { s.editKey(change) }
	}
	for name, tc := range map[string]struct {
		token  func(s *serviceFixture) string
		change func(s *serviceFixture) // runs after the token is signed
		want   int
		reason string // expected in the response body or, for a 403, in the audit record
	}{
		"of another host": {func(s *serviceFixture) string { return s.keyToken("other.example.com", s.now) }, nil, 401,
			"the token is for"},
		"expired":                   {func(s *serviceFixture) string { return s.keyToken(host, s.now.Add(-2*time.Hour)) }, nil, 401, "expired"},
		"of a key that was revoked": {nil, key(func(k *keyring.Key) { k.State = keyring.KeyRevoked }), 401, "revoked"},
		"of a key that is suspended": {nil, key(func(k *keyring.Key) { k.State = keyring.KeySuspended }), 401,
			"suspended"},
		"of a key for other routes": {nil, key(func(k *keyring.Key) { k.RouteSelector = "other" }), 403, "routes: shop"},
		"of a key for another place": {nil, key(func(k *keyring.Key) {
			k.SourceCIDRs = []netip.Prefix{netip.MustParsePrefix("192.0.2.0/24")}
		}), 403, "127.0.0.1"},
		"of a service that is blocked": {nil, func(s *serviceFixture) { s.block("service/ci") }, 401, "was blocked"},
		"a platform's, of another host": {func(s *serviceFixture) string { return s.platformToken("other.example.com", "shop") }, nil,
			401, `the token is for "https://other.example.com"`},
		"a platform's, of another repository": {func(s *serviceFixture) string { return s.platformToken(host, "x") }, nil, 401,
			`claim repository: "x" fits no service`},
		"a platform's, of a service that is blocked": {func(s *serviceFixture) string { return s.platformToken(host, "shop") },
			func(s *serviceFixture) { s.block("service/ci") }, 401, "was blocked"},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			s := newServiceFixture(t, options{})
			token := ""
			if tc.token != nil {
				token = tc.token(s)
			} else {
				token = s.keyToken(host, s.now)
			}
			if tc.change != nil {
				tc.change(s)
			}

			res := s.call(http.MethodGet, host, "Bearer "+token, nil)
			explanation := res.body
			if tc.want == http.StatusForbidden {
				r := s.awaitRecords("decision", 1)[0]
				if explanation = r.Reason; r.Actor.Subject != "service/ci" {
					t.Errorf("audit record = %+v, want subject service/ci", r)
				}
			}

			if res.StatusCode != tc.want || !strings.Contains(strings.ReplaceAll(explanation, `\`, ""), tc.reason) {
				t.Errorf("status %d, want %d with the reason %q; got reason %s", res.StatusCode, tc.want, tc.reason, explanation)
			}
			if strings.Contains(res.body, token) {
				t.Error("the response body contains the token, want it omitted")
			}
		})
	}
}

func TestRefusedTokenIsAuditedWithCallerOnlyIfSignatureIsValid(t *testing.T) {
	t.Parallel()
	const host = "shop.example.com"
	s := newServiceFixture(t, options{})
	s.editKey(func(k *keyring.Key) { k.State = keyring.KeyRevoked })
	valid := s.keyToken(host, s.now)

	// The audit record names the caller only if the token's signature is valid.
	for token, proven := range map[string]bool{
		valid: true,
		s.keyToken(host, s.now.Add(-2*time.Hour)): true,
		s.keyToken(host, s.now.Add(2*time.Hour)):  true,
		s.keyToken("other.example.com", s.now):    true,
		valid[:len(valid)-8] + "AAAAAAAA":         false,
	} {
		res := s.call(http.MethodGet, host, "Bearer "+token, nil)

		var record audit.Record
		waittest.Eventually(s.t, "the refusal is recorded", func() bool {
			s.refused.mu.Lock()
			defer s.refused.mu.Unlock()
			for _, r := range s.refused.records {
				if r.RequestID == res.Header.Get("X-Request-Id") {
					record = r
				}
			}
			return record.Kind != ""
		})

		facts := auditfacts.Of(&record)
		if (facts.CallerKey != "") != proven || (facts.Subject == "service/ci") != proven {
			t.Errorf("refusal %q: recorded key %q and caller %q, want them recorded: %v",
				record.Reason, facts.CallerKey, facts.Subject, proven)
		}
	}
}

func TestRouteScopedKeyCannotReachAnotherRoutesPath(t *testing.T) {
	t.Parallel()
	s := newServiceFixture(t, options{})
	s.apply(settingsYAML + s.yaml + `---
kind: Route
name: admin
hosts: [shop.example.com]
path: /admin
upstreams: [{url: http://APP}]
allow: [{services: [ci]}]
`)

	token := "Bearer " + s.keyToken("shop.example.com", s.now)
	get := func() int {
		r := s.request(http.MethodGet, "shop.example.com", "/admin.json", nil)
		r.Header.Set("Authorization", token)
		return s.do(r).StatusCode
	}

	if status := get(); status != http.StatusOK {
		t.Errorf("status of /admin.json with a key for all routes = %d, want 200", status)
	}

	s.editKey(func(k *keyring.Key) { k.RouteSelector = "shop" })
	if status := get(); status != http.StatusForbidden {
		t.Errorf("status of /admin.json with a key limited to the route shop = %d, want 403 because the application may treat the path as /admin",
			status)
	}
}

// The application may itself accept tokens from the same CI platform.
func TestBearerTokenMeantForApplicationIsForwardedUnchanged(t *testing.T) {
	t.Parallel()
	s := newServiceFixture(t, options{})
	cookie, _ := s.signInAs()

	theirs := "Bearer " + s.platformToken("application.example", "shop")
	if got := s.call(http.MethodPost, "shop.example.com", theirs, cookie).echo(t).Headers.Get("Authorization"); got != theirs {
		t.Errorf("the application got Authorization %q, want the client's token unchanged", got)
	}

	ours := "Bearer " + s.platformToken("shop.example.com", "shop")
	if res := s.call(http.MethodGet, "shop.example.com", ours, cookie); res.StatusCode != http.StatusBadRequest {
		t.Errorf("status with both a token for the mesh and a session cookie = %d, want 400", res.StatusCode)
	}
}

func TestServiceWebSocketClosesWhenAccessIsLost(t *testing.T) {
	t.Parallel()
	for name, end := range map[string]func(s *serviceFixture){
		"the key is revoked":     func(s *serviceFixture) { s.editKey(func(k *keyring.Key) { k.State = keyring.KeyRevoked }) },
		"the service is blocked": func(s *serviceFixture) { s.block("service/ci") },
		"the service left the group": func(s *serviceFixture) {
			s.apply(settingsYAML + strings.Replace(s.yaml, "groups: [builds]", "groups: [other]", 1) +
				"---\nkind: Service\nname: another\ngroups: [builds]\n")
		},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			s := newServiceFixture(t, options{})
			c, _, err := websocket.Dial(t.Context(), s.server.URL+"/ws", &websocket.DialOptions{Host: "shop.example.com",
				HTTPHeader: http.Header{"Authorization": {"Bearer " + s.keyToken("shop.example.com", s.now)}}})
			if err != nil {
				t.Fatal(err)
			}
			defer c.CloseNow()

			s.apply(settingsYAML + s.yaml + "---\nkind: Service\nname: another\n") // this changes nothing for ci
			if err := c.Write(t.Context(), websocket.MessageText, []byte("hello")); err != nil {
				t.Fatal(err)
			}
			if _, got, err := c.Read(t.Context()); err != nil || string(got) != "hello" {
				t.Fatalf("echo after an unrelated configuration change = %q, error %v; want \"hello\"", got, err)
			}

			end(s)
			if _, _, err := c.Read(t.Context()); websocket.CloseStatus(err) != websocket.StatusPolicyViolation {
				t.Errorf("read after access was lost: got error %v, want a close with StatusPolicyViolation", err)
			}
		})
	}
}

func TestAdminOnlyTokenRuleIsIgnoredOnRoutes(t *testing.T) {
	t.Parallel()
	s := newServiceFixture(t, options{})
	token := "Bearer " + s.platformToken("shop.example.com", "shop")
	want := func(what, authorization string, status int) {
		t.Helper()
		if res := s.call(http.MethodGet, "shop.example.com", authorization, nil); res.StatusCode != status {
			t.Errorf("%s: status %d (body %s), want %d", what, res.StatusCode, res.body, status)
		}
	}

	admin := func(more string) string {
		return "---\n{kind: Service, name: admin, tokens: [{issuer: 'https://ci.example.com', keys: '" +
			s.config.Services["ci"].Tokens[0].Keys + "', " + more + "}]}"
	}
	const narrower = "claims: {repository: shop, iss: 'https://ci.example.com'}"
	s.apply(settingsYAML + s.yaml + admin(narrower))
	want("beside a narrower ordinary rule", token, http.StatusForbidden)
	s.apply(settingsYAML + s.yaml + admin(narrower+", admin_only: true"))
	want("beside a narrower admin_only rule", token, http.StatusOK)
	s.apply(settingsYAML + s.yaml + admin("claims: {repository: shop}, admin_only: true"))
	want("beside an equal admin_only rule", token, http.StatusOK)

	s.apply(settingsYAML + strings.Replace(s.yaml, "  claims:", "  admin_only: true\n  claims:", 1))
	want("by an admin_only rule", token, http.StatusUnauthorized)
	want("by a service key", "Bearer "+s.keyToken("shop.example.com", s.now), http.StatusOK)
}
