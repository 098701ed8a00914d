package service_test

import (
	"crypto/ecdsa"
	"crypto/ed25519"
	"crypto/x509"
	"encoding/base64"
	"encoding/pem"
	"errors"
	"fmt"
	"strings"
	"testing"
	"time"

	"github.com/go-jose/go-jose/v4"

	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/node/signin/service"
)

// deployServiceYAML returns a Service that matches GitHub's example token.
func deployServiceYAML(keys string) string {
	return "kind: Service\nname: deploy\ntokens:\n- issuer: https://token.actions.githubusercontent.com\n" +
		"  claims: {repository: octo-org/octo-repo}\n  " + keys + "\n"
}

func encode(s string) string { return base64.RawURLEncoding.EncodeToString([]byte(s)) }

func TestInvalidTokensAreRefusedOrClassifiedAsApplicationTokens(t *testing.T) {
	t.Parallel()
	p, other := newPlatform(t, "key"), newPlatform(t, "key")
	m := newMesh(t, deployServiceYAML("keys: '"+p.keys()+"'"))
	good := claimsAt(t, m.now, gitHub, nil)
	changed := func(changes map[string]any) string { return p.sign(claimsAt(t, m.now, gitHub, changes)) }
	at := func(d time.Duration) int64 { return m.now.Add(d).Unix() }

	der, err := x509.MarshalPKIXPublicKey(p.key.Public())
	if err != nil {
		t.Fatal(err)
	}
	public := pem.EncodeToMemory(&pem.Block{Type: "PUBLIC KEY", Bytes: der})
	secret, ours := p.key.(*ecdsa.PrivateKey), p.sign(good)
	head, rest, _ := strings.Cut(ours, ".")
	looseBits := func(s string) string { // the last base64 character of a 64-byte signature has four unused bits
		const alphabet = "ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz0123456789-_"
		return s[:len(s)-1] + string(alphabet[strings.IndexByte(alphabet, s[len(s)-1])+1])
	}

	const refused, theirs = "refused", "the application's"
	for name, tc := range map[string]struct{ token, want string }{
		"good":                       {ours, ""},
		"no algorithm":               {encode(`{"alg":"none","kid":"key"}`) + "." + encode(good) + ".", refused},
		"the public key as a secret": {signWith(t, jose.HS256, jose.JSONWebKey{Key: public, KeyID: "key"}, "JWT", good), refused},
		"another key with its name":  {other.sign(good), refused},
		"an unknown key":             {signWith(t, jose.ES256, jose.JSONWebKey{Key: secret, KeyID: "x"}, "JWT", good), refused},
		"no key's name":              {signWith(t, jose.ES256, secret, "JWT", good), ""},
		"a changed claim":            {head + "." + encode(strings.Replace(good, "octocat", "mallory", 1)) + rest[strings.Index(rest, "."):], refused},
		"expired":                    {changed(map[string]any{"iat": at(-time.Hour), "exp": at(-time.Minute)}), refused},
		"expired within the skew":    {changed(map[string]any{"iat": at(-time.Hour), "exp": at(-59 * time.Second)}), ""},
		"never expires":              {changed(map[string]any{"exp": nil}), refused},
		"expires in two days":        {changed(map[string]any{"exp": at(48 * time.Hour)}), refused},
		"issued at no time":          {changed(map[string]any{"iat": nil}), ""},
		"undated, for two days":      {changed(map[string]any{"iat": nil, "nbf": nil, "exp": at(48 * time.Hour)}), refused},
		"for a day, backdated":       {changed(map[string]any{"iat": at(-5 * time.Minute), "exp": at(24 * time.Hour)}), ""},
		"issued tomorrow":            {changed(map[string]any{"iat": at(24 * time.Hour), "exp": at(25 * time.Hour)}), refused},
		"counts later":               {changed(map[string]any{"nbf": at(2 * time.Minute)}), refused},
		"for another host":           {changed(map[string]any{"aud": "https://pay.example.com"}), refused},
		"for two hosts":              {changed(map[string]any{"aud": []string{"https://pay.example.com", "https://shop.example.com"}}), ""},

		// Each alternative encoding of a token would take up its own cache entry.
		"a line end in the header":       {"\n" + ours, refused},
		"a line end in the claims":       {head + ".\n" + rest, theirs},
		"a line end in the signature":    {ours + "\n", refused},
		"other bits after the signature": {looseBits(ours), refused},

		"empty":                    {"", theirs},
		"no token":                 {"abc", theirs},
		"one part":                 {head + ".", theirs},
		"two dots more":            {ours + "..", refused},
		"oversized":                {changed(map[string]any{"x": strings.Repeat("x", 20_000)}), theirs},
		"another issuer":           {changed(map[string]any{"iss": "https://id.example.com"}), theirs},
		"no issuer":                {changed(map[string]any{"iss": nil}), theirs},
		"for GitHub":               {changed(map[string]any{"aud": "https://github.com/octo-org"}), theirs},
		"for no host":              {changed(map[string]any{"aud": nil}), theirs},
		"for the host over http":   {changed(map[string]any{"aud": "http://shop.example.com"}), theirs},
		"for a port of the host":   {changed(map[string]any{"aud": "https://shop.example.com:443"}), theirs},
		"for a list in a list":     {changed(map[string]any{"aud": [][]string{{"https://shop.example.com"}}}), theirs},
		"another repository":       {changed(map[string]any{"repository": "octo-org/other"}), theirs},
		"the repository as object": {changed(map[string]any{"repository": map[string]any{"octo-org/octo-repo": true}}), theirs},
		"deeply nested": {p.sign(strings.Replace(good, `"actor"`,
			`"x":`+strings.Repeat("[", 7000)+strings.Repeat("]", 7000)+`,"actor"`, 1)), theirs},
		"a claim twice": {p.sign(strings.Replace(good, `"repository":`, `"repository":"octo-org/octo-repo","repository":`, 1)),
			theirs},
		"the issuer twice":      {p.sign(strings.Replace(good, `"iss":`, `"iss":"x","iss":`, 1)), theirs},
		"a claim in upper case": {p.sign(strings.Replace(good, `"repository":`, `"Repository":`, 1)), theirs},
		"a logout token": {signWith(t, jose.ES256, jose.JSONWebKey{Key: secret, KeyID: "key"}, "logout+jwt", good),
			theirs},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			s, err := m.verify(m.verifier(), host, tc.token)

			got := fmt.Sprint(fault.KindOf(err))
			switch {
			case err == nil:
				got = ""
			case errors.Is(err, service.ErrNotOurs):
				got = theirs
			case fault.Is(err, fault.Unauthenticated):
				got = refused
			}
			if got != tc.want || (s == nil) != (err != nil) {
				t.Errorf("verification result = %q, want %q (empty means accepted); error: %v", got, tc.want, err)
			}
		})
	}
}

// An unauthenticated caller must not learn what the configuration requires.
func TestOnlyValidlySignedTokenGetsRefusalDetails(t *testing.T) {
	t.Parallel()
	p, stranger := newPlatform(t, "key"), newPlatform(t, "key")
	m := newMesh(t, deployServiceYAML("keys: '"+p.keys()+"'"))

	for change, want := range map[string]string{
		`{"aud": "https://github.com/octo-org"}`: `it is for "https://github.com/octo-org": ask the platform for one for ` +
			`https://shop.example.com, or write this audience as aud in the Service's claims`,
		`{"repository": "x/y"}`: `claim repository: "x/y" fits no service`,
	} {
		key, value, _ := strings.Cut(strings.Trim(change, "{}\""), `": "`)
		claims := claimsAt(t, m.now, gitHub, map[string]any{key: value})
		if _, err := m.verify(m.verifier(), host, p.sign(claims)); !errors.Is(err, service.ErrNotOurs) ||
			err.Error() != service.ErrNotOurs.Error()+": "+want {
			t.Errorf("validly signed token: got error %v, want ErrNotOurs with the detail %s", err, want)
		}
		if _, err := m.verify(m.verifier(), host, stranger.sign(claims)); err != service.ErrNotOurs { //nolint:errorlint // without any detail
			t.Errorf("forged token: got error %v, want ErrNotOurs without details", err)
		}
	}
}

func FuzzVerify(f *testing.F) {
	p := newPlatform(f, "key")
	p.key = ed25519.NewKeyFromSeed(make([]byte, ed25519.SeedSize)) // a fixed key, so that every fuzzer process uses the same one
	m := newMesh(f, deployServiceYAML("keys: '"+p.keys()+"'"))
	good := p.sign(claimsAt(f, m.now, gitHub, nil))

	for _, seed := range []string{"", "..", good, good + ".", strings.ReplaceAll(good, ".", ".."), "e30.e30.e30",
		encode(`{"alg":"ES256","kid":"key"}`) + "." + encode(gitHub) + ".AAAA",
		encode(`{"alg":"ES256","kid":"key"}`) + "." + encode(`{"sub":"spiffe://","aud":[],"iss":null}`) + "."} {
		f.Add(seed)
	}

	v := m.verifier()
	f.Fuzz(func(t *testing.T, token string) {
		s, err := v.Verify(t.Context(), m.view, service.Call{Host: host}, token)
		if err == nil && (s.Identity.Subject != "service/deploy" || !strings.HasPrefix(token, good[:strings.LastIndex(good, ".")])) {
			t.Errorf("Verify accepted %q as %+v, want only the seed token's claims accepted, as service/deploy", token, s)
		}
		if err != nil && !fault.Is(err, fault.Unauthenticated) {
			t.Errorf("Verify(%q): got error %v, want kind Unauthenticated", token, err)
		}
	})
}
