package keyring_test

import (
	"strings"
	"testing"
	"time"

	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/keyring"
)

func requestWithToken(t *testing.T) (keyring.ProvisioningSecret, keyring.KeyRequest) {
	t.Helper()
	secret, err := keyring.GenerateKey([32]byte{1}, nil)
	if err != nil {
		t.Fatal(err)
	}
	r := keyring.BootstrapRequest(secret.PublicKey(), "ana", time.Now())
	r.Token = (&keyring.TokenRule{Issuer: "https://issuer.test", Claims: map[string][]string{"sub": {"a:*"}}}).
		For(r.Name, "mesh.test")
	return secret, r
}

func TestNonSecretKeyHasDistinctPrefix(t *testing.T) {
	t.Parallel()
	secret, _ := requestWithToken(t)
	text := secret.AsPublic().String()
	got, err := keyring.ParseSecret(text)
	if err != nil || !strings.HasPrefix(text, "iapj_") || !got.IsPublic() || secret.IsPublic() ||
		got.String() != text || got.ID() != secret.ID() || got.Pin() != secret.Pin() {
		t.Errorf("ParseSecret(%s) = %v, %v; want a public key with the prefix iapj_ and the ID and pin of the secret",
			text, got, err)
	}

	if _, found := keyring.FindSecret(text); found {
		t.Error("FindSecret reports the non-secret key as a secret, want no match")
	}
	if _, err := keyring.ParseSecret("iapj_" + strings.TrimPrefix(secret.String(), "iapk_")); err == nil {
		t.Error("ParseSecret accepted a secret whose prefix was edited to iapj_, want an error")
	}
}

func TestInvalidTokenRulesAreRejected(t *testing.T) {
	t.Parallel()
	claim := func(name string, values ...string) func(*keyring.KeyRequest) {
		return func(r *keyring.KeyRequest) { r.Token.Claims = map[string][]string{name: values} }
	}

	for wantText, change := range map[string]func(*keyring.KeyRequest){
		"applies only to node keys": func(r *keyring.KeyRequest) { r.Service, r.Grants, r.MaxUses = "ci", nil, nil },
		"must be an https URL":      func(r *keyring.KeyRequest) { r.Token.Issuer = "http://issuer.test" },
		"audience: must be":         func(r *keyring.KeyRequest) { r.Token = r.Token.For("other", "mesh.test") },
		"omit its CA":               func(r *keyring.KeyRequest) { r.Token.Keys, r.Token.CA = "keys", "ca" },
		"are each limited to":       func(r *keyring.KeyRequest) { r.Token.Keys = strings.Repeat("k", keyring.MaxIssuerKeys+1) },
		"claims: got 0":             func(r *keyring.KeyRequest) { r.Token.Claims = nil },
		"claims: got 33":            claim("sub", strings.Fields(strings.Repeat("a ", keyring.MaxTokenClaims+1))...),
		"a name and a value":        claim("sub"),
		"it may end in":             claim("sub", "*"),
		"remove aud":                claim("aud", "x"),
		"anyone can get tok":        func(r *keyring.KeyRequest) { claim("azp", "1")(r); r.Token.Issuer = "https://accounts.google.com" },
	} {
		_, r := requestWithToken(t)
		change(&r)
		if _, err := keyring.IssueKey(r); !fault.Is(err, fault.Invalid) || !strings.Contains(err.Error(), wantText) {
			t.Errorf("IssueKey returned error %v, want Invalid containing %q", err, wantText)
		}
	}
}

// The token check applies even if a caller forgets to ask for the token, and it takes precedence over other
// problems with the key.
func TestKeyRequiringTokenRejectsEveryUseWithoutValidToken(t *testing.T) {
	t.Parallel()
	_, r := requestWithToken(t)
	k, err := keyring.IssueKey(r)
	if err != nil || k.Proof() != nil {
		t.Fatalf("IssueKey: proof %x, error %v; want a key without a proof", k.Proof(), err)
	}

	k.State = keyring.KeyRevoked
	service := k
	service.Service = "ci"

	for _, v := range []*keyring.Voucher{nil, {Issuer: "https://other.test"}} {
		_, admit := keyring.AdmitJoin(k, keyring.JoinFacts{Now: r.Now, Roles: k.Grants, Region: "eu", Voucher: v})
		_, enrol := keyring.EnrolNode(k, keyring.EnrolRequest{Voucher: v})
		for use, err := range map[string]error{"admit": admit, "enrol": enrol, "call": service.CheckService(r.Now),
			"resume": keyring.ResumeJoin(k, keyring.Node{}, keyring.JoinIdentity{Voucher: v})} {
			if !fault.Is(err, fault.Denied) || !strings.Contains(err.Error(), "it demands a token") {
				t.Errorf("%s with voucher %v: got error %v, want Denied because a token is required", use, v, err)
			}
		}
	}
}
