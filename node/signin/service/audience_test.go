package service_test

import (
	"crypto/ecdsa"
	"encoding/pem"
	"fmt"
	"net/http"
	"net/http/httptest"
	"strings"
	"testing"
	"time"

	"github.com/go-jose/go-jose/v4"

	"github.com/iapmesh/iapmesh/node/signin/service"
)

func jobServiceYAML(p *platform, claims string) string {
	return "kind: Service\nname: job\ntokens:\n- issuer: https://id.example.com\n  claims: {" + claims +
		"}\n  keys: '" + p.keys() + "'\n"
}

func TestTokenAudienceDeterminesAcceptingHosts(t *testing.T) {
	t.Parallel()
	p := newPlatform(t, "key")
	for _, tc := range []struct{ named, audience, countsOn string }{
		{`"api://shop"`, `"api://shop"`, "shop pay"},
		{`"6e74172b-be56-4843-9ff4-e66a39bb12e3"`, `"6e74172b-be56-4843-9ff4-e66a39bb12e3"`, "shop pay"},
		{`["a", "https://api.example.org/x"]`, `["b", "https://api.example.org/x"]`, "shop pay"},
		{`"api://shop"`, `"api://other"`, ""},
		{`"api://*"`, `"api://shop"`, ""},
		{`"https://*"`, `"https://other.example.org"`, ""},
		{"", `"api://shop"`, ""},
		{"", `"https://shop.example.com/"`, "shop"},
		{"", `"https://shop.example.com/api"`, ""},
		{`"https://shop.example.com"`, `"https://shop.example.com"`, "shop"},
		{`"https://shop.example.com/api"`, `"https://shop.example.com/api"`, "shop"},
		{`"https://shop.example.com/*"`, `"https://shop.example.com/api"`, "shop"},
		{`"https://Shop.example.com:8443"`, `"https://Shop.example.com:8443"`, "shop"},
		{`"api://shop"`, `["api://shop", "https://pay.example.com"]`, "pay"},
	} {
		claims := "sub: job"
		if tc.named != "" {
			claims += ", aud: " + tc.named
		}
		m := newMesh(t, jobServiceYAML(p, claims))
		v := m.verifier()
		token := p.sign(claimsAt(t, m.now, `{"iss": "https://id.example.com", "sub": "job", "aud": `+tc.audience+`}`, nil))

		var got []string
		for _, name := range []string{"shop", "pay"} {
			if _, err := m.verify(v, name+".example.com", token); err == nil {
				got = append(got, name)
			}
		}
		if strings.Join(got, " ") != tc.countsOn {
			t.Errorf("claims {%s}: a token for %s is accepted on %q, want %q", claims, tc.audience, got, tc.countsOn)
		}
	}
}

func TestInFlightCallEndsWhenItsAudienceIsRemoved(t *testing.T) {
	t.Parallel()
	p := newPlatform(t, "key")
	m := newMesh(t, jobServiceYAML(p, "sub: job, aud: shop"))
	v := m.verifier()
	s, err := m.verify(v, host, p.sign(claimsAt(t, m.now, `{"iss":"https://id.example.com","sub":"job","aud":"shop"}`, nil)))
	if err != nil {
		t.Fatal(err)
	}

	for claims, holds := range map[string]bool{"sub: job, aud: [shop, x]": true, "sub: job": false} {
		m.apply(jobServiceYAML(p, claims))
		if err := v.Holds(m.view, s); (err == nil) != holds {
			t.Errorf("Holds with claims {%s}: got error %v, want the call to continue: %v", claims, err, holds)
		}
	}
}

func TestCheckWarnsAboutOverlyBroadOrMismatchedTokenClaims(t *testing.T) {
	t.Parallel()
	p := newPlatform(t, "key")
	for claims, want := range map[string]string{
		"sub: job, aud: 'api://shop', iss: 'https://id.example.com/'": "",
		"sub: job, aud: 'api://*'":                                    "tokens[0].claims.aud",
		"aud: 'api://shop'":                                           "restrict whose tokens are accepted",
		"sub: job, iss: 'https://sts.example.com'":                    "tokens[0].claims.iss",
	} {
		got := strings.Join(service.Check(t.Context(), newMesh(t, jobServiceYAML(p, claims)).config.Services["job"]), "\n")
		if (got == "") != (want == "") || !strings.Contains(got, want) {
			t.Errorf("Check with claims {%s} = %q, want %q", claims, got, want)
		}
	}
}

// A JWT-SVID needs neither kid nor iat (standards/JWT-SVID.md of github.com/spiffe/spiffe).
func TestJWTSVIDWithoutIatIsAcceptedUnlessRecentlyRevoked(t *testing.T) {
	t.Parallel()
	p := newPlatform(t, "key")
	bundle := httptest.NewTLSServer(http.HandlerFunc(func(w http.ResponseWriter, _ *http.Request) {
		fmt.Fprint(w, strings.NewReplacer(`"sig"`, `"jwt-svid"`,
			`"keys":[`, `"keys":[{"use":"jwt-svid","kty":"AKP"},`).Replace(p.keys()))
	}))
	defer bundle.Close()

	m := newMesh(t, fmt.Sprintf("kind: Service\nname: job\ntokens:\n- {spiffe: 'spiffe://example.com/job', "+
		"keys_url: %q, ca: %q}\n", bundle.URL,
		pem.EncodeToMemory(&pem.Block{Type: "CERTIFICATE", Bytes: bundle.Certificate().Raw})))
	v := m.verifier()
	verify := func() error {
		_, err := m.verify(v, host, signWith(t, jose.ES256, p.key.(*ecdsa.PrivateKey), "JWT", fmt.Sprintf(
			`{"sub": "spiffe://example.com/job", "aud": "https://%s", "exp": %d}`, host, m.clock().Unix()+300)))
		return err
	}

	if err := verify(); err != nil {
		t.Fatal(err)
	}

	m.revoke("service/job", m.clock(), false)
	m.later(23 * time.Hour)
	if err := verify(); err == nil || !strings.Contains(err.Error(), "has no iat") {
		t.Errorf("token without iat, 23 hours after a revocation: got error %v, want \"has no iat\"", err)
	}

	m.later(time.Hour)
	if err := verify(); err != nil {
		t.Errorf("token without iat, a day after the revocation: got error %v, want none", err)
	}
}
