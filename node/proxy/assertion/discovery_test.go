package assertion_test

import (
	"bytes"
	"encoding/json"
	"net/http"
	"net/http/httptest"
	"slices"
	"testing"

	"github.com/go-jose/go-jose/v4"
	"github.com/google/go-cmp/cmp"

	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node/proxy/assertion"
	"github.com/iapmesh/iapmesh/node/state"
)

func (m *mesh) get(handler http.Handler, method, url string, header http.Header) *http.Response {
	r := httptest.NewRequest(method, url, nil)
	for k, v := range header {
		r.Header[k] = v
	}
	w := httptest.NewRecorder()
	handler.ServeHTTP(w, r)
	return w.Result()
}

func (m *mesh) newest() *state.View { return m.view }

func TestJWKSContainsOnlyVerifyingKeys(t *testing.T) {
	t.Parallel()
	m := newMesh(t)
	old := m.active("").KID
	next := m.announce("")
	kids := func() []string {
		body, _ := assertion.JWKS(m.view, "payroll.example.com")
		var set jose.JSONWebKeySet
		if err := json.Unmarshal(body, &set); err != nil {
			t.Fatal(err)
		}
		var kids []string
		for _, k := range set.Keys {
			if k.Algorithm != "ES256" || k.Use != "sig" || !k.IsPublic() || !k.Valid() {
				t.Errorf("JWKS entry = %+v, want a valid public ES256 signing key", k)
			}
			kids = append(kids, k.KeyID)
		}
		return kids
	}

	both := []string{old, next}
	slices.Sort(both)
	if diff := cmp.Diff(both, kids()); diff != "" {
		t.Errorf("key IDs with an announced and an active key mismatch (-want +got):\n%s", diff)
	}

	m.promote(next)
	if diff := cmp.Diff(both, kids()); diff != "" {
		t.Errorf("key IDs with a verify-only and an active key mismatch (-want +got):\n%s", diff)
	}

	m.commit(func(c *keyring.Contents) {
		k := *c.SigningKeys[old]
		k.State = keyring.SigningRetired
		c.SigningKeys[old] = &k
	})
	if diff := cmp.Diff([]string{next}, kids()); diff != "" {
		t.Errorf("key IDs after the old key retired mismatch (-want +got):\n%s", diff)
	}

	m.commit(func(c *keyring.Contents) { clear(c.SigningKeys) })
	if body, _ := assertion.JWKS(m.view, "payroll.example.com"); string(body) != `{"keys":[]}` {
		t.Errorf("JWKS without signing keys = %s, want an empty list of keys", body)
	}
}

func TestPrivateRegionKeyIsPublishedOnlyForItsOwnHosts(t *testing.T) {
	t.Parallel()
	m := newMesh(t)
	m.apply(meshYAML + `---
kind: Route
name: rest
hosts: [scada.example.com, "*.example.com"]
upstreams: [{url: http://10.0.0.7:8080}]
`)
	m.join("plant", "rest")
	kid := m.announce("rest")

	for _, private := range []bool{false, true} {
		m.commit(func(c *keyring.Contents) {
			c.Keys = map[string]*keyring.Key{"k": {ID: "k", Private: private, Regions: []string{"eu-west"}}}
		})
		for host, own := range map[string]bool{"scada.example.com": true, "any.example.com": true,
			"payroll.example.com": false, "auth.example.com": false} {
			if body, _ := assertion.JWKS(m.view, host); bytes.Contains(body, []byte(kid)) != (own || !private) {
				t.Errorf("private = %v: the JWKS of %s should contain the key %s only if the region is not private or the host is its own; got %s",
					private, host, kid, body)
			}
		}
	}
}

func TestJWKSHandlerSupportsCachingAndCORS(t *testing.T) {
	t.Parallel()
	m := newMesh(t)
	h := assertion.JWKSHandler(m.newest)
	const url = "https://billing.example.com:8443" + assertion.PathJWKS

	first := m.get(h, http.MethodGet, url, nil)
	etag := first.Header.Get("ETag")
	want := map[string]string{
		"Content-Type": "application/json", "Cache-Control": "public, max-age=90",
		"Access-Control-Allow-Origin": "*",
	}
	for k, v := range want {
		if got := first.Header.Get(k); got != v || first.StatusCode != http.StatusOK {
			t.Errorf("status = %d and header %s = %q, want 200 and %q", first.StatusCode, k, got, v)
		}
	}

	m.commit(func(*keyring.Contents) {})
	if again := m.get(h, http.MethodGet, url,
		http.Header{"If-None-Match": {`"x", ` + etag}}); again.StatusCode != http.StatusNotModified {
		t.Errorf("conditional GET with unchanged keys in a new view: status = %d, want 304", again.StatusCode)
	}

	m.announce("billing")
	if again := m.get(h, http.MethodGet, url,
		http.Header{"If-None-Match": {etag}}); again.StatusCode != http.StatusOK ||
		again.Header.Get("ETag") == etag {
		t.Errorf("conditional GET after a new key: status = %d, want 200 with a new ETag", again.StatusCode)
	}

	for method, status := range map[string]int{http.MethodHead: 200, http.MethodOptions: 204,
		http.MethodPost: 405, http.MethodDelete: 405} {
		if got := m.get(h, method, url, nil); got.StatusCode != status ||
			got.Header.Get("Access-Control-Allow-Origin") != "*" {
			t.Errorf("%s: status = %d, want %d with Access-Control-Allow-Origin: *", method, got.StatusCode, status)
		}
	}

	if got := m.get(assertion.JWKSHandler(func() *state.View { return nil }), http.MethodGet,
		url, nil); got.StatusCode != http.StatusServiceUnavailable {
		t.Errorf("status before the first view = %d, want 503", got.StatusCode)
	}
}

func TestDiscoveryDocumentIsServedForKnownHosts(t *testing.T) {
	t.Parallel()
	m := newMesh(t)
	h := assertion.DocumentHandler(m.newest)

	got := m.get(h, http.MethodGet, "https://Billing.example.com:18443/.well-known/iapmesh", nil)
	var doc assertion.Document
	if err := json.NewDecoder(got.Body).Decode(&doc); err != nil {
		t.Fatal(err)
	}
	if diff := cmp.Diff(assertion.Document{
		Issuer:          "https://mesh.example.com",
		JWKSURI:         "https://billing.example.com:18443/.well-known/iapmesh/jwks.json",
		SignInEndpoint:  "https://auth.example.com:18443/.iapmesh/sign_in",
		SignOutEndpoint: "https://billing.example.com:18443/.iapmesh/sign_out",
		AssertionHeader: "X-Iapmesh-Jwt-Assertion", AssertionAlgs: []string{"ES256"}, AssertionMaxLife: 300,
	}, doc); diff != "" {
		t.Error(diff)
	}

	for url, status := range map[string]int{
		"https://auth.example.com/":       200,
		"https://a.pay.example.com/":      200,
		"https://a.b.pay.example.com/":    404,
		"https://evil.example.org/":       404,
		"https://billing.example.com:443": 200,
	} {
		if got := m.get(h, http.MethodGet, url, nil); got.StatusCode != status {
			t.Errorf("GET %s: status = %d, want %d", url, got.StatusCode, status)
		}
	}

	r := httptest.NewRequest(http.MethodGet, "/", nil)
	r.Host = "billing.example.com:443/evil"
	w := httptest.NewRecorder()
	h.ServeHTTP(w, r)
	if w.Code != http.StatusBadRequest {
		t.Errorf("status with a malformed port in the Host header = %d, want 400", w.Code)
	}
}
