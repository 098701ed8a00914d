package jointoken_test

import (
	"bytes"
	"crypto/ecdsa"
	"crypto/elliptic"
	"crypto/rand"
	"crypto/rsa"
	"encoding/base64"
	"errors"
	"fmt"
	"strings"
	"testing"
	"time"

	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/keyring/jointoken"
	"github.com/iapmesh/iapmesh/testkit/platformtest"
)

const audience = "iapmesh:join:pods@mesh.test"

type claims = platformtest.Claims

func ruleOf(p *platformtest.Platform) *keyring.TokenRule {
	return &keyring.TokenRule{Issuer: p.URL, CA: p.CA, Audience: audience,
		Claims: map[string][]string{"sub": {"other", platformtest.Subject}, "kubernetes.io.namespace": {"mesh"}}}
}

func TestRefusalsDoNotRevealRuleOrToken(t *testing.T) {
	t.Parallel()
	p, stranger, now := platformtest.Start(t), platformtest.Start(t), time.Now()
	pod := func(changes claims) string { return p.Pod(audience, now, changes) }
	payload := strings.Split(pod(nil), ".")[1]
	header := func(algorithm string) string {
		return base64.RawURLEncoding.EncodeToString([]byte(`{"alg":"` + algorithm + `"}`))
	}
	const notOfIssuer, notForKey = "not from the issuer", "audience or claims"
	var v jointoken.Verifier

	for name, tc := range map[string]struct{ token, says string }{
		"none":              {"", "set join.token"},
		"no token":          {"a.b.c", notOfIssuer},
		"too long":          {pod(claims{"x": strings.Repeat("x", keyring.MaxJoinToken)}), "more than 8192 bytes"},
		"unsigned":          {header("none") + "." + payload + ".", notOfIssuer},
		"a shared secret":   {header("HS256") + "." + payload + ".c2lnbmF0dXJl", notOfIssuer},
		"another key":       {stranger.Pod(audience, now, claims{"iss": p.URL}), notOfIssuer},
		"a forged guess":    {stranger.Pod("guess", now, claims{"iss": p.URL, "sub": "guess"}), notOfIssuer},
		"another issuer":    {pod(claims{"iss": stranger.URL}), notOfIssuer},
		"a claim twice":     {p.Sign([]byte(`{"sub":"a","sub":"b"}`)), notOfIssuer},
		"no audience":       {pod(claims{"aud": nil}), notForKey},
		"another key's":     {pod(claims{"aud": "iapmesh:join:controls@mesh.test"}), notForKey},
		"another mesh's":    {pod(claims{"aud": audience + ".org"}), notForKey},
		"a second audience": {pod(claims{"aud": []string{audience, "vault"}}), notForKey},
		"another account":   {pod(claims{"sub": platformtest.Subject + "2"}), notForKey},
		"one claim of two":  {pod(claims{"kubernetes.io": nil}), notForKey},
		"no end":            {pod(claims{"exp": nil}), "when it expires"},
		"no beginning":      {pod(claims{"iat": nil, "nbf": nil}), "when it was issued"},
		"two hours":         {pod(claims{"exp": now.Add(2 * time.Hour).Unix()}), "more than an hour"},
		"expired":           {p.Pod(audience, now.Add(-time.Hour-keyring.Skew), nil), "has expired"},
		"of the future":     {p.Pod(audience, now.Add(2*keyring.Skew), nil), "not valid yet"},
		"not yet":           {pod(claims{"nbf": now.Add(2 * keyring.Skew).Unix()}), "not valid yet"},
	} {
		_, err := v.Verify(t.Context(), ruleOf(p), tc.token, func() time.Time { return now })
		refusal, ok := errors.AsType[*jointoken.Refusal](err)
		if !ok || !fault.Is(err, fault.Denied) || !strings.Contains(err.Error(), tc.says) {
			t.Errorf("%s: Verify: got error %v, want a Denied refusal containing %q", name, err, tc.says)
			continue
		}

		for _, hidden := range []string{p.URL, audience, "serviceaccount", "namespace"} {
			if strings.Contains(err.Error(), hidden) {
				t.Errorf("%s: the error reveals %s from the rule, want it hidden: %v", name, hidden, err)
			}
		}
		for part := range strings.SplitSeq(tc.token, ".") {
			if len(part) > 8 && strings.Contains(err.Error()+refusal.Detail, part) {
				t.Errorf("%s: the error or its detail quotes the token, want it omitted: %v: %s", name, err, refusal.Detail)
			}
		}
	}

	if got := stranger.Requests.Load(); got != 0 || p.Requests.Load() != 2 {
		t.Errorf("requests to the rule's issuer = %d, to the issuer that only a token names = %d; want 2 and 0",
			p.Requests.Load(), got)
	}
}

func TestEquivalentTokenEncodingsHaveSameDigest(t *testing.T) {
	t.Parallel()
	p := platformtest.Start(t)
	var v jointoken.Verifier
	verify := func(token string) (*jointoken.Token, error) { return v.Verify(t.Context(), ruleOf(p), token, time.Now) }
	token := p.Pod(audience, time.Now(), nil)

	first, err := verify(token)
	if err != nil || first.Issuer != p.URL || first.Subject != platformtest.Subject {
		t.Fatalf("Verify = %+v, %v; want the platform's issuer and subject", first, err)
	}
	if _, err := verify(p.Twin(token)); err != nil {
		t.Fatalf("Verify of the token with the equivalent ECDSA signature: got error %v, want success", err)
	}

	spellings := []string{p.Twin(token), token + "\n", token + "=="}
	for i, char := range token + "." {
		if char == '.' { // base64 decoders ignore line breaks, and the unused bits of the last character
			spellings = append(spellings, token[:i]+"\n"+token[i:], token[:i-1]+string(token[i-1]+1)+token[i:])
		}
	}
	for _, spelling := range spellings {
		if got, err := verify(spelling); err == nil && !bytes.Equal(got.Digest, first.Digest) {
			t.Errorf("the re-encoded token %q has a different digest, want the same one", spelling)
		}
	}

	if next, err := verify(p.Pod(audience, time.Now(), nil)); err != nil || bytes.Equal(next.Digest, first.Digest) {
		t.Errorf("Verify of a second token = %+v, %v; want success and a different digest", next, err)
	}
}

// The payloads are shaped as in cloud.google.com/compute/docs/instances/verifying-instance-identity, with
// format=full, and docs.aws.amazon.com/IAM/latest/UserGuide/id_roles_providers_outbound_token_claims.html.
func TestVerifyMatchesClaimsOfGCPAndAWSTokens(t *testing.T) {
	t.Parallel()
	forGCP, errRSA := rsa.GenerateKey(rand.Reader, 2048)
	forAWS, errEC := ecdsa.GenerateKey(elliptic.P384(), rand.Reader)
	if err := errors.Join(errRSA, errEC); err != nil {
		t.Fatal(err)
	}

	gcp, aws := platformtest.Start(t), platformtest.Start(t)
	gcp.UseKey("RS256", forGCP)
	aws.UseKey("ES384", forAWS)

	const role = "arn:aws:iam::123456789012:role/proxies"
	for _, tc := range []struct {
		platform        *platformtest.Platform
		issuer, subject string
		life            int64
		rest            string
		claims          map[string]string
	}{
		{gcp, "https://accounts.google.com", "107517467455664443765", 3600, `"azp":"107517467455664443765",
			"email":"proxies@shop.iam.gserviceaccount.com","email_verified":true,"google":{"compute_engine":{
			"instance_creation_timestamp":1496952205,"instance_id":"152986662232938449","instance_name":"px-1",
			"project_id":"shop","project_number":739419398126,"zone":"us-west1-a"}}`,
			map[string]string{"email": "proxies@shop.iam.gserviceaccount.com",
				"google.compute_engine.project_number": "739419398126"}},
		{aws, "https://abc123.tokens.sts.global.api.aws", role, 300, `"jti":"xyz123",
			"https://sts.amazonaws.com/":{"aws_account":"123456789012","source_region":"eu-west-1",
			"principal_tags":{"team":"edge"}}`,
			map[string]string{"sub": role, "https://sts.amazonaws.com/.principal_tags.team": "edge"}},
	} {
		now := time.Now().Unix()
		token := tc.platform.Sign(fmt.Appendf(nil, `{"iss":%q,"aud":%q,"sub":%q,"iat":%d,"exp":%d,%s}`, tc.issuer,
			audience, tc.subject, now, now+tc.life, tc.rest))

		for name, value := range tc.claims {
			for want, fits := range map[string]bool{value: true, value + "0": false} {
				rule := &keyring.TokenRule{Issuer: tc.issuer, Keys: tc.platform.Keys(), Audience: audience,
					Claims: map[string][]string{name: {want}}}
				got, err := new(jointoken.Verifier).Verify(t.Context(), rule, token, time.Now)
				if (err == nil) != fits || fits && got.Subject != tc.subject {
					t.Errorf("Verify with the rule %s=%s: got %+v, %v; want accepted = %v", name, want, got, err, fits)
				}
			}
		}
	}
}

func TestVerifyHandlesIssuerOutageAndKeyRotation(t *testing.T) {
	t.Parallel()
	p, now := platformtest.Start(t), time.Now()
	var v jointoken.Verifier
	verify := func(later time.Duration, token string) error {
		now = now.Add(later)
		_, err := v.Verify(t.Context(), ruleOf(p), token, func() time.Time { return now })
		return err
	}

	token := p.Pod(audience, now, nil)
	p.Down.Store(true)
	if err := verify(0, token); !fault.Is(err, fault.Unavailable) || strings.Contains(err.Error(), p.URL) {
		t.Errorf("Verify while the issuer is down: got error %v, want Unavailable without the issuer's URL", err)
	}

	p.Down.Store(false)
	if err := verify(time.Minute, token); err != nil {
		t.Errorf("Verify after the issuer recovered: got error %v, want success", err)
	}

	p.Down.Store(true)
	if err := verify(6*time.Minute, token); err != nil {
		t.Errorf("Verify with cached keys while the issuer is down: got error %v, want success", err)
	}

	p.Down.Store(false)
	p.ReplaceKey()
	if err := verify(6*time.Minute, token); !fault.Is(err, fault.Denied) {
		t.Errorf("Verify of a token signed by a withdrawn key: got error %v, want Denied", err)
	}
	if err := verify(0, p.Pod(audience, now, nil)); err != nil {
		t.Errorf("Verify of a token signed by the new key: got error %v, want success", err)
	}
}

func TestCheckRuleRejectsInvalidKeysAndCAs(t *testing.T) {
	t.Parallel()
	p := platformtest.Start(t)
	with := func(entry string) string { return strings.Replace(p.Keys(), "[", "["+entry+",", 1) }
	for name, tc := range map[string]struct {
		rule keyring.TokenRule
		says string
	}{
		"no key set":      {keyring.TokenRule{Keys: "keys"}, "not a JSON Web Key Set"},
		"no key":          {keyring.TokenRule{Keys: `{"keys":[]}`}, "none of its 0 entries"},
		"a private key":   {keyring.TokenRule{Keys: with(`{"kty":"EC","d":"AA"}`)}, "a private key"},
		"a shared secret": {keyring.TokenRule{Keys: with(`{"kty":"oct","k":"AA"}`)}, "a private key"},
		"no CA":           {keyring.TokenRule{CA: "ca"}, "no PEM certificate"},
		"the CA's key":    {keyring.TokenRule{CA: p.CA + "-----BEGIN EC PRIVATE KEY-----"}, "a private key"},
	} {
		if err := jointoken.CheckRule(&tc.rule); !fault.Is(err, fault.Invalid) || !strings.Contains(err.Error(), tc.says) {
			t.Errorf("%s: CheckRule: got error %v, want Invalid containing %q", name, err, tc.says)
		}
	}
}

func FuzzVerify(f *testing.F) {
	p := platformtest.Start(f)
	rule := ruleOf(p)
	rule.Keys, rule.CA = p.Keys(), ""
	f.Add(`{"iss":"x","aud":[1],"exp":1e400}`)
	f.Add("e30.e30.")
	var v jointoken.Verifier
	f.Fuzz(func(t *testing.T, text string) {
		for _, token := range []string{text, p.Sign([]byte(text))} {
			if _, err := v.Verify(t.Context(), rule, token, time.Now); !fault.Is(err, fault.Denied) {
				t.Errorf("Verify of the input %q: got error %v, want Denied", text, err)
			}
		}
	})
}
