package service_test

import (
	"bytes"
	"crypto/ed25519"
	"encoding/base64"
	"errors"
	"maps"
	"net/netip"
	"reflect"
	"strings"
	"testing"
	"time"

	"github.com/go-jose/go-jose/v4"
	"github.com/google/go-cmp/cmp"

	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/internal/revision"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node/resource"
	"github.com/iapmesh/iapmesh/node/signin/service"
	"github.com/iapmesh/iapmesh/node/signin/session"
	"github.com/iapmesh/iapmesh/node/state"
)

var now = time.Date(2026, 11, 23, 12, 0, 0, 0, time.UTC)

const configuration = `
kind: Service
name: ci-shop
groups: [deployers, ci]
---
kind: Route
name: shop
hosts: [shop.example.com]
upstreams: [{url: http://10.0.0.5:8080}]
tags: {env: test}
---
kind: Route
name: billing
hosts: [billing.example.com]
upstreams: [{url: http://10.0.0.6:8080}]
`

func secret(t testing.TB, seed byte) keyring.ProvisioningSecret {
	t.Helper()
	s, err := keyring.GenerateKey([32]byte{1}, bytes.NewReader(bytes.Repeat([]byte{seed}, ed25519.SeedSize)))
	if err != nil {
		t.Fatal(err)
	}
	return s
}

// keyMesh is a mesh state with a provisioning key for the service ci-shop, and another for nodes.
type keyMesh struct {
	t       testing.TB
	records keyring.Contents
	config  *resource.Configuration
	key     keyring.ProvisioningSecret
	nodeKey keyring.ProvisioningSecret
}

func newKeyMesh(t testing.TB) *keyMesh {
	t.Helper()
	m := &keyMesh{t: t, key: secret(t, 1), nodeKey: secret(t, 2)}
	docs, err := resource.Parse("mesh.yaml", []byte(configuration))
	if err != nil {
		t.Fatal(err)
	}
	if m.config, err = resource.Compile(docs, nil); err != nil {
		t.Fatal(err)
	}

	m.records.Keys = map[string]*keyring.Key{}
	for _, r := range []keyring.KeyRequest{
		{PublicKey: m.key.PublicKey(), Service: "ci-shop", Regions: []string{"eu-west"}, RouteSelector: "tag:env=test",
			SourceCIDRs: []netip.Prefix{netip.MustParsePrefix("10.0.0.0/8")}, Now: now},
		{PublicKey: m.nodeKey.PublicKey(), Name: "nodes", Grants: []keyring.Role{keyring.RoleProxy}, Now: now},
	} {
		k, err := keyring.IssueKey(r)
		if err != nil {
			t.Fatal(err)
		}
		m.records.Keys[k.ID] = &k
	}
	return m
}

// view applies change to the service's key, keeps the result, and returns a view of the new state.
func (m *keyMesh) view(change func(*keyring.Key)) *state.View {
	k := *m.records.Keys[m.key.ID()]
	if change != nil {
		change(&k)
	}
	m.records.Keys = maps.Clone(m.records.Keys)
	m.records.Keys[k.ID] = &k
	at := revision.Revision{Epoch: 1, Index: 10}
	return &state.View{Revision: at, Keyring: keyring.NewSnapshot(at, m.records), Config: m.config}
}

func (m *keyMesh) call() service.Call {
	return service.Call{Host: "shop.example.com", Route: m.config.Route("shop"),
		Source: netip.MustParseAddr("::ffff:10.1.2.3"), Region: "eu-west"}
}

// verify verifies the token twice with a new verifier, and checks that the cached result equals the first.
func (m *keyMesh) verify(view *state.View, at time.Time, call service.Call, token string) (*session.Session, error) {
	m.t.Helper()
	v := service.New(service.Config{Now: func() time.Time { return at }})
	s, err := v.ByKey(view, call, token)
	if again, errAgain := v.ByKey(view, call, token); errorText(err) != errorText(errAgain) || !reflect.DeepEqual(s, again) {
		m.t.Errorf("cached result = %+v (error %v), want the first result %+v (error %v)", again, errAgain, s, err)
	}
	return s, err
}

func (m *keyMesh) token(key keyring.ProvisioningSecret, issued time.Time, life time.Duration) string {
	m.t.Helper()
	token, err := service.SignToken(key, "shop.example.com", issued, issued.Add(life))
	if err != nil {
		m.t.Fatal(err)
	}
	return token
}

func TestTokenSignedWithServiceKeyIsAccepted(t *testing.T) {
	t.Parallel()
	m := newKeyMesh(t)
	token := m.token(m.key, now, time.Hour)

	s, err := m.verify(m.view(nil), now, m.call(), token)
	if err != nil {
		t.Fatal(err)
	}
	if s.Identity.Subject != "service/ci-shop" || s.KID != m.key.ID() || s.MintingKey != m.key.ID() ||
		!s.IssuedAt.Equal(now) || !s.Expires.Equal(now.Add(time.Hour)) || s.On("billing.example.com") == nil {
		t.Errorf("session = %+v, want service/ci-shop with the key's ID and the token's times, valid only on its own host",
			s)
	}
	if diff := cmp.Diff([]string{"service/ci", "service/deployers"}, s.Identity.Groups); diff != "" {
		t.Errorf("groups differ (-want +got):\n%s", diff)
	}
	if err := s.Identity.Validate(); err != nil {
		t.Error(err)
	}

	other, err := m.verify(m.view(nil), now, m.call(), m.token(m.key, now, 2*time.Hour))
	if err != nil || s.ID == other.ID || len(s.ID) > 40 || strings.Contains(token, s.ID) {
		t.Errorf("session IDs of two tokens = %s and %s (error %v), want distinct IDs of at most 40 bytes that are not part of the token",
			s.ID, other.ID, err)
	}

	if !service.IsKeyToken(token) || service.IsKeyToken("e30.e30.e30") {
		t.Error("IsKeyToken does not distinguish a key token from another JWT")
	}

	parsed, err := jose.ParseSignedCompact(token, []jose.SignatureAlgorithm{jose.EdDSA})
	if err != nil {
		t.Fatal(err)
	}
	if _, err := parsed.Verify(m.key.PublicKey()); err != nil {
		t.Errorf("go-jose cannot verify the token: %v", err)
	}
}

func TestTokenIsValidOnlyAsLongAsItsKey(t *testing.T) {
	t.Parallel()
	day := 24 * time.Hour
	for name, tc := range map[string]struct {
		change func(*keyring.Key)
		at     time.Duration
		until  time.Duration // when the session expires; 0 if the token is refused
		kind   fault.Kind
		text   string
	}{
		"to its own end":           {at: day, until: 100 * day},
		"to the key's end":         {func(k *keyring.Key) { k.ExpiresAt = now.Add(9 * day) }, day, 9 * day, 0, ""},
		"after its own end":        {nil, 101 * day, 0, fault.Unauthenticated, "expired at"},
		"after the key's end":      {func(k *keyring.Key) { k.ExpiresAt = now.Add(9 * day) }, 10 * day, 0, fault.Unauthenticated, "expired at"},
		"in the grace period":      {rotated(5 * day), day, 5 * day, 0, ""},
		"after the grace period":   {rotated(5 * day), 6 * day, 0, fault.Unauthenticated, "its grace ended"},
		"retired":                  {keyInState(keyring.KeyRetired), day, 0, fault.Unauthenticated, "retired"},
		"suspended":                {keyInState(keyring.KeySuspended), day, 0, fault.Unauthenticated, "suspended"},
		"revoked":                  {keyInState(keyring.KeyRevoked), day, 0, fault.Unauthenticated, "revoked"},
		"pending":                  {keyInState(keyring.KeyPending), day, 0, fault.Unauthenticated, "pending"},
		"in a moment":              {func(k *keyring.Key) { k.State, k.ProposedBy = keyring.KeyPending, "n-1" }, day, 0, fault.Unavailable, "in a moment"},
		"before the key may begin": {func(k *keyring.Key) { k.NotBefore = now.Add(2 * day) }, day, 0, fault.Unauthenticated, "not_before"},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			m := newKeyMesh(t)
			before, err := m.verify(m.view(func(k *keyring.Key) { k.ExpiresAt = now.Add(200 * day) }), now, m.call(),
				m.token(m.key, now, 100*day))
			if err != nil {
				t.Fatal(err)
			}

			view, at := m.view(tc.change), now.Add(tc.at)
			s, err := m.verify(view, at, m.call(), m.token(m.key, now, 100*day))
			open, errOpen := service.Recheck(view, at, m.call(), before)
			if diff := cmp.Diff(errorText(err), errorText(errOpen)); diff != "" {
				t.Errorf("Recheck of an open connection and ByKey return different errors (-ByKey +Recheck):\n%s", diff)
			}

			if tc.until == 0 {
				wantRefusal(t, err, tc.kind, tc.text)
				return
			}
			if err != nil {
				t.Fatal(err)
			}
			if !s.Expires.Equal(now.Add(tc.until)) || !open.Expires.Equal(s.Expires) {
				t.Errorf("a new session expires at %v and an open connection at %v, want both %v after the start",
					s.Expires, open.Expires, tc.until)
			}
		})
	}
}

func keyInState(s keyring.KeyState) func(*keyring.Key) { return func(k *keyring.Key) { k.State = s } }

func rotated(grace time.Duration) func(*keyring.Key) {
	return func(k *keyring.Key) {
		k.State, k.Successor, k.GraceUntil = keyring.KeyRetiring, "next", now.Add(grace)
	}
}

func errorText(err error) string {
	if err == nil {
		return ""
	}
	return err.Error()
}

func wantRefusal(t *testing.T, err error, kind fault.Kind, text string) {
	t.Helper()
	if !fault.Is(err, kind) || !strings.Contains(err.Error(), text) {
		t.Errorf("got error %v (kind %v), want kind %v with %q", err, fault.KindOf(err), kind, text)
	}
}

func TestKeyScopeRestrictsCalls(t *testing.T) {
	t.Parallel()
	for name, tc := range map[string]struct {
		change func(*keyMesh, *service.Call)
		text   string
	}{
		"another route": {func(m *keyMesh, c *service.Call) { c.Route = m.config.Route("billing") },
			"billing is not among tag:env=test"},
		"another region":  {func(_ *keyMesh, c *service.Call) { c.Region = "us-east" }, "regions: us-east"},
		"another network": {func(_ *keyMesh, c *service.Call) { c.Source = netip.MustParseAddr("192.0.2.1") }, "192.0.2.1"},
		"no address":      {func(_ *keyMesh, c *service.Call) { c.Source = netip.Addr{} }, "source_cidrs"},
		"a service that nobody defined": {func(m *keyMesh, _ *service.Call) {
			config := *m.config
			config.Services = nil
			m.config = &config
		}, "service ci-shop, which the configuration does not define"},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			m := newKeyMesh(t)
			call := m.call()
			tc.change(m, &call)

			_, err := m.verify(m.view(nil), now, call, m.token(m.key, now, time.Hour))
			wantRefusal(t, err, fault.Denied, tc.text)
			var refused *service.RefusedError
			if !errors.As(err, &refused) || refused.Session.Identity.Subject != "service/ci-shop" {
				t.Errorf("error %v is not a RefusedError that names service/ci-shop for the audit log", err)
			}
		})
	}
}

func TestRevokedServiceIsRefused(t *testing.T) {
	t.Parallel()
	m := newKeyMesh(t)
	for name, tc := range map[string]struct {
		block  bool
		issued time.Duration // when the token was issued, relative to the revocation
		ok     bool
	}{
		"before":            {false, -time.Hour, false},
		"clocks may differ": {false, 30 * time.Second, false},
		"since then":        {false, 2 * time.Minute, true},
		"blocked":           {true, 2 * time.Minute, false},
	} {
		r, err := keyring.NewRevocation(keyring.RevocationRequest{Kind: keyring.RevokeSubject, Value: "service/ci-shop",
			Block: tc.block, Now: now.Add(time.Hour)})
		if err != nil {
			t.Fatal(err)
		}
		if !tc.block && r.Over(now.Add(keyring.MaxKeyTTL)) {
			t.Errorf("%s: the revocation expires before the tokens that it must refuse", name)
		}

		m.records.Revocations = map[keyring.RevocationKind]map[string]*keyring.Revocation{
			keyring.RevokeSubject: {r.Value: &r}}
		_, err = m.verify(m.view(nil), now.Add(2*time.Hour), m.call(), m.token(m.key, r.At.Add(tc.issued), 3*time.Hour))
		if tc.ok && err != nil {
			t.Errorf("%s: got error %v, want the token accepted", name, err)
		}
		if !tc.ok {
			did := map[bool]string{true: "blocked", false: "revoked"}[tc.block]
			wantRefusal(t, err, fault.Unauthenticated, "service/ci-shop was "+did)
		}
	}
}

func TestRestoredMeshRefusesServicesWhileAwaitingConfirmation(t *testing.T) {
	t.Parallel()
	m := newKeyMesh(t)
	m.records.Restoration = &keyring.Restoration{Phase: keyring.RestorationAwaiting}
	_, err := m.verify(m.view(nil), now, m.call(), m.token(m.key, now, time.Hour))
	wantRefusal(t, err, fault.Unavailable, "restored")
}

// signRawToken signs a token with an arbitrary header and claims.
func signRawToken(key keyring.ProvisioningSecret, header, claims string) string {
	e := base64.RawURLEncoding.EncodeToString
	signed := e([]byte(header)) + "." + e([]byte(claims))
	return signed + "." + e(ed25519.Sign(key.PrivateKey(), []byte(signed)))
}

func TestForgedTokensAreRefused(t *testing.T) {
	t.Parallel()
	m := newKeyMesh(t)
	good := m.token(m.key, now, time.Hour)
	header := `{"alg":"EdDSA","kid":"` + m.key.ID() + `","typ":"iapmesh-service+jwt"}`
	claims := `{"aud":"https://shop.example.com","iat":1795435200,"exp":1795438800}`
	if _, err := m.verify(m.view(nil), now, m.call(), signRawToken(m.key, header, claims)); err != nil {
		t.Fatal(err)
	}

	const unsigned = "not signed with a key of a service of this mesh"
	for name, tc := range map[string]struct{ token, text string }{
		"nothing":                 {"", unsigned},
		"a key that nobody knows": {m.token(secret(t, 3), now, time.Hour), unsigned},
		"a key for nodes":         {m.token(m.nodeKey, now, time.Hour), unsigned},
		"another key's signature": {signRawToken(secret(t, 3), header, claims), unsigned},
		"cut off":                 {good[:len(good)-1], unsigned},
		"a fourth part":           {good + ".", unsigned},
		"another spelling":        {good + "=", unsigned},
		"a line end":              {good + "\n", unsigned},
		"no signature":            {good[:strings.LastIndex(good, ".")+1], unsigned},
		"another algorithm":       {signRawToken(m.key, strings.Replace(header, "EdDSA", "none", 1), claims), unsigned},
		"a session":               {signRawToken(m.key, strings.Replace(header, "service", "session", 1), claims), unsigned},
		"one more header field":   {signRawToken(m.key, strings.Replace(header, "{", `{"crit":"b64",`, 1), claims), unsigned},
		"a long one":              {signRawToken(m.key, header, claims[:len(claims)-1]+`,"x":"`+strings.Repeat("x", 900)+`"}`), unsigned},
		"no claims":               {signRawToken(m.key, header, "[]"), "claims"},
		"no end":                  {signRawToken(m.key, header, strings.Replace(claims, `"exp"`, `"end"`, 1)), "must expire"},
		"a life of two years":     {m.token(m.key, now, 2*keyring.MaxKeyTTL), "must expire"},
		"issued tomorrow":         {m.token(m.key, now.Add(24*time.Hour), time.Hour), "in the future"},
		"another host":            {signRawToken(m.key, header, strings.Replace(claims, "shop", "billing", 1)), "not for https://shop.example.com"},
		"no host":                 {signRawToken(m.key, header, strings.Replace(claims, `"aud"`, `"for"`, 1)), "want https://HOST"},
		"a name in capitals":      {signRawToken(m.key, header, strings.Replace(claims, `"aud"`, `"AUD"`, 1)), "want https://HOST"},
		"a host twice":            {signRawToken(m.key, header, strings.Replace(claims, "{", `{"aud":"https://billing.example.com",`, 1)), "claims"},
	} {
		_, err := m.verify(m.view(nil), now, m.call(), tc.token)
		if !fault.Is(err, fault.Unauthenticated) || !strings.Contains(err.Error(), tc.text) {
			t.Errorf("%s: got error %v, want an Unauthenticated error with %q", name, err, tc.text)
		}
	}
}

// FuzzByKey checks that no input causes a panic, that each error is Unauthenticated and omits the token,
// and that go-jose verifies each accepted token with the same key.
func FuzzByKey(f *testing.F) {
	m := newKeyMesh(f)
	good := m.token(m.key, now, time.Hour)
	for _, seed := range []string{"", ".", "...", "e30.e30.e30", good, good[:len(good)-1], good + ".",
		m.token(m.nodeKey, now, time.Hour)} {
		f.Add(seed)
	}

	view, call := m.view(nil), m.call()
	v := service.New(service.Config{Now: func() time.Time { return now }})
	f.Fuzz(func(t *testing.T, token string) {
		_, err := v.ByKey(view, call, token)
		if err != nil {
			if !fault.Is(err, fault.Unauthenticated) || len(token) > 20 && strings.Contains(err.Error(), token) {
				t.Fatal(err)
			}
			return
		}

		parsed, err := jose.ParseSignedCompact(token, []jose.SignatureAlgorithm{jose.EdDSA})
		if err != nil {
			t.Fatalf("ByKey accepted a token that go-jose cannot parse: %v", err)
		}
		if _, err := parsed.Verify(m.key.PublicKey()); err != nil {
			t.Fatalf("ByKey accepted a token whose signature go-jose rejects: %v", err)
		}
	})
}
