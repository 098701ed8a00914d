package idpclient_test

import (
	"crypto/ed25519"
	"encoding/json"
	"encoding/pem"
	"fmt"
	"log/slog"
	"net/http"
	"net/http/httptest"
	"net/url"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/go-jose/go-jose/v4"

	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node/resource"
	"github.com/iapmesh/iapmesh/node/signin/idpclient"
	"github.com/iapmesh/iapmesh/node/state"
	"github.com/iapmesh/iapmesh/policy"
)

// classProvider is a fake OIDC provider whose userinfo endpoint always returns an authentication class
// (acr). discovery and idToken are extra JSON members, each ending with a comma.
type classProvider struct {
	preset, discovery, idToken string
	intercept                  func(http.ResponseWriter, *http.Request) (answered bool) // may be nil
}

func (c classProvider) start(t *testing.T) (*idpclient.Client, *idpclient.Provider, *state.View) {
	t.Helper()
	key := ed25519.NewKeyFromSeed(make([]byte, ed25519.SeedSize))
	server := httptest.NewTLSServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		w.Header().Set("Content-Type", "application/json")
		if c.intercept != nil && c.intercept(w, r) {
			return
		}
		switch base := "https://" + r.Host; r.URL.Path {
		case "/keys":
			_ = json.NewEncoder(w).Encode(jose.JSONWebKeySet{Keys: []jose.JSONWebKey{{Key: key.Public(), KeyID: "k"}}})
		case "/userinfo":
			fmt.Fprint(w, `{"sub":"ana","email":"ana@example.com","email_verified":true,"acr":"phr","acrs":["c1"]}`)
		case "/token":
			signer, _ := jose.NewSigner(
				jose.SigningKey{Algorithm: jose.EdDSA, Key: jose.JSONWebKey{Key: key, KeyID: "k"}}, nil)
			signed, _ := signer.Sign(fmt.Appendf(nil, `{%s"iss":%q,"aud":"iapmesh","sub":"ana","exp":%d}`,
				c.idToken, base, time.Now().Add(time.Hour).Unix()))
			token, _ := signed.CompactSerialize()
			fmt.Fprintf(w, `{"access_token":"a","token_type":"Bearer","refresh_token":"next","id_token":%q}`, token)
		default:
			fmt.Fprintf(w, `{%s"issuer":%q,"authorization_endpoint":"%[2]s/authorize","jwks_uri":"%[2]s/keys",
				"token_endpoint":"%[2]s/token","userinfo_endpoint":"%[2]s/userinfo",
				"id_token_signing_alg_values_supported":["EdDSA"]}`, c.discovery, base)
		}
	}))

	t.Cleanup(server.Close)
	spec := &resource.IdentityProvider{Name: "sso", Preset: c.preset, OIDC: resource.OIDC{
		Issuer: server.URL, ClientID: "iapmesh",
		CA: string(pem.EncodeToMemory(&pem.Block{Type: "CERTIFICATE", Bytes: server.Certificate().Raw}))}}

	client := idpclient.New(storedSecret(rightSecret), slog.New(slog.DiscardHandler), time.Now)
	client.SetPatience(time.Minute)
	p, err := client.Provider(t.Context(), spec)
	if err != nil {
		t.Fatal(err)
	}

	return client, p, &state.View{Keyring: &keyring.Snapshot{},
		Config: &resource.Configuration{Policy: &policy.Set{},
			Providers: map[string]*resource.IdentityProvider{"sso": spec}}}
}

func TestAuthURLRequestsACRValues(t *testing.T) {
	t.Parallel()
	const pape, refeds = "http://schemas.openid.net/pape/policies/2007/06/multi-factor",
		"https://refeds.org/profile/mfa"
	okta, entra := classProvider{preset: "okta"}, classProvider{preset: "entra"}
	mfa := idpclient.Attempt{MFA: true}
	for name, tc := range map[string]struct {
		provider       classProvider
		attempt        idpclient.Attempt
		values, claims string
	}{
		"nothing":             {provider: okta},
		"two classes":         {attempt: idpclient.Attempt{ACR: []string{"phrh", "phr"}}, values: "phrh phr"},
		"a class and mfa":     {okta, idpclient.Attempt{ACR: []string{"phr"}, MFA: true}, "phr", ""},
		"mfa at Okta":         {okta, mfa, "urn:okta:loa:2fa:any", ""},
		"mfa at Auth0":        {classProvider{preset: "auth0"}, mfa, pape, ""},
		"mfa is listed":       {classProvider{discovery: `"acr_values_supported":["1","` + refeds + `"],`}, mfa, refeds, ""},
		"mfa is not listed":   {classProvider{discovery: `"acr_values_supported":["1"],`}, mfa, "", ""},
		"a list that is none": {classProvider{discovery: `"acr_values_supported":1,`}, mfa, "", ""},
		"no context of Entra": {entra, idpclient.Attempt{ACR: []string{"phr"}}, "", ""},
		"contexts of Entra": {entra, idpclient.Attempt{ACR: []string{"phr", "c2", "c1"}}, "",
			`{"id_token":{"acrs":{"essential":true,"value":"c2"}}}`},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			_, p, _ := tc.provider.start(t)
			at, _ := url.Parse(p.AuthURL(tc.attempt, "state"))
			query := at.Query()
			if query.Get("acr_values") != tc.values || query.Has("acr_values") != (tc.values != "") ||
				query.Get("claims") != tc.claims {
				t.Errorf("query = %v, want acr_values %q and claims %q", query, tc.values, tc.claims)
			}
		})
	}
}

func TestACRComesOnlyFromIDToken(t *testing.T) {
	t.Parallel()
	for name, tc := range map[string]struct {
		provider classProvider
		want     string
	}{
		"only asked for, and in userinfo": {},
		"the same at Entra":               {provider: classProvider{preset: "entra"}},
		"another than was asked for":      {classProvider{idToken: `"acr":"1",`}, "1"},
		"a number":                        {provider: classProvider{idToken: `"acr":1,`}},
		"with a space":                    {provider: classProvider{idToken: `"acr":"not phr",`}},
		"too long":                        {provider: classProvider{idToken: `"acr":"` + strings.Repeat("a", 201) + `",`}},
		"contexts elsewhere":              {provider: classProvider{idToken: `"acrs":["c1"],`}},
		"contexts of Entra": {
			classProvider{preset: "entra", idToken: `"acr":"1","acrs":["c2",null,"c2","c1"],`}, "c1 c2"},
		"too many": {
			classProvider{preset: "entra", idToken: `"acrs":["c9","c8","c7","c6","c5","c4","c3","c2","c1"],`},
			"c1 c9 c8 c7 c6 c5 c4 c3"},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			client, p, view := tc.provider.start(t)
			found, err := client.Exchange(t.Context(), view, p,
				idpclient.Attempt{Verifier: "v", ACR: []string{"phr", "c1"}}, "code")
			if err != nil || found.Who.Email == "" || !slices.Equal(found.Who.ACR, strings.Fields(tc.want)) {
				t.Errorf("Exchange = %+v, %v; want an email address and the ACR values %q", found.Who, err, tc.want)
			}
		})
	}
}

func TestInterpretMapsProviderErrorsToRefusals(t *testing.T) {
	t.Parallel()
	client, p, view := classProvider{}.start(t)
	attempt := idpclient.Attempt{Provider: p.Name, Digest: p.Digest, Verifier: "v"}
	if got := client.Interpret(t.Context(), view, attempt, url.Values{"code": {"c"}}); got.Refusal != nil {
		t.Errorf("refusal for a valid code = %v, want none", got.Refusal)
	}

	for code, want := range map[string]idpclient.Reason{
		"unmet_authentication_requirements": idpclient.NoSuchClass, "access_denied": idpclient.Declined,
	} {
		got := client.Interpret(t.Context(), view, attempt, url.Values{"error": {code}}).Refusal
		if got == nil || got.Reason != want || !fault.Is(got, fault.Denied) {
			t.Errorf("error %s: refusal = %#v, want Denied with reason %d", code, got, want)
		}
	}
}

func TestEntraIsRecognizedByIssuerHost(t *testing.T) {
	t.Parallel()
	for host, want := range map[string]bool{
		"login.microsoftonline.com": true, "login.microsoftonline.us": true,
		"login.partner.microsoftonline.cn": true, "login.microsoftonline.com.example": false,
	} {
		p := &idpclient.Provider{Issuer: "https://" + host + "/tenant/v2.0"}
		if at := p.AuthURL(idpclient.Attempt{ACR: []string{"c1"}}, "state"); strings.Contains(at, "acrs") != want {
			t.Errorf("issuer host %s: auth URL = %s, want an acrs claim request: %v", host, at, want)
		}
	}
}
