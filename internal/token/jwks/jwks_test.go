package jwks_test

import (
	"crypto/ed25519"
	"crypto/rand"
	"errors"
	"net/http"
	"net/http/httptest"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/go-jose/go-jose/v4"

	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/internal/token/jwks"
)

// unusable lists JWKS entries that cannot verify a token.
const unusable = `null, 7, {}, {"kty":"RSA","kid":"k","n":"!","e":"AQAB"}, {"kty":"oct","kid":"k","k":"AAAA"},
{"kty":"EC","crv":"secp256k1","x":"AA","y":"AA"}, {"kty":"OKP","crv":"Ed448","x":"AA"}, {"kty":"AKP","pub":"AA"},
{"kty":"RSA","kid":1}, {"use":"x509-svid","kty":"EC","x5c":["AA"]}, {"use":"jwt-svid","kty":"AKP"}`

// newKey returns a new public key as a JWKS entry with the extra JSON members in more, and a token that the
// key has signed.
func newKey(t *testing.T, keyID, tokenID, more string) (entry, token string) {
	t.Helper()
	public, private, err := ed25519.GenerateKey(rand.Reader)
	if err != nil {
		t.Fatal(err)
	}

	raw, err := jose.JSONWebKey{Key: public, KeyID: keyID}.MarshalJSON()
	if err != nil {
		t.Fatal(err)
	}

	signer, err := jose.NewSigner(
		jose.SigningKey{Algorithm: jose.EdDSA, Key: jose.JSONWebKey{Key: private, KeyID: tokenID}}, nil)
	if err != nil {
		t.Fatal(err)
	}

	signed, err := signer.Sign([]byte("payload"))
	if err == nil {
		token, err = signed.CompactSerialize()
	}
	if err != nil {
		t.Fatal(err)
	}
	return "{" + more + string(raw[1:]), token
}

func TestParseSkipsUnusableEntries(t *testing.T) {
	t.Parallel()
	for name, tc := range map[string]struct {
		keyID, tokenID, more string
		bundle, ok           bool
	}{
		"a key":                      {"k", "k", "", false, true},
		"a token without kid":        {"k", "", "", false, true},
		"a key without kid":          {"", "k", "", false, true},
		"a broken certificate in it": {"k", "k", `"x5c":["AA"],"x5t":"not base64",`, false, true},
		"in a bundle":                {"k", "k", `"use":"jwt-svid",`, true, true},
		"another kid":                {"k", "other", "", false, false},
		"for encryption":             {"k", "k", `"use":"enc",`, false, false},
		"with its private part":      {"k", "k", `"d":"AAAA",`, false, false},
		"in a bundle, for other use": {"k", "k", `"use":"wit-svid",`, true, false},
	} {
		entry, token := newKey(t, tc.keyID, tc.tokenID, tc.more)
		keys, err := jwks.Parse([]byte(`{"keys":[`+unusable+","+entry+"]}"), tc.bundle)
		if err == nil {
			_, err = jwks.Fixed(keys).VerifySignature(t.Context(), token)
		}
		if (err == nil) != tc.ok {
			t.Errorf("%s: verifying the token: got error %v, want success = %v", name, err, tc.ok)
		}
	}
}

// issuer is a fake issuer with a cache in front of it. It serves a JWKS with one entry, or 502 if entry is
// nil.
type issuer struct {
	*jwks.Cache
	entry            atomic.Pointer[string]
	fetches, seconds atomic.Int64
}

func newIssuer(t *testing.T) *issuer {
	i := &issuer{}
	server := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, _ *http.Request) {
		i.fetches.Add(1)
		if entry := i.entry.Load(); entry != nil {
			_, _ = w.Write([]byte(`{"keys":[` + *entry + "]}"))
			return
		}
		w.WriteHeader(http.StatusBadGateway)
	}))
	t.Cleanup(server.Close)
	i.Cache = jwks.New(jwks.Config{Client: server.Client(), URL: server.URL,
		Now: func() time.Time { return time.Unix(1e9+i.seconds.Load(), 0) }})
	return i
}

func TestCacheRefetchesKeysAccordingToPolicy(t *testing.T) {
	t.Parallel()
	i := newIssuer(t)
	first, byFirst := newKey(t, "k", "k", "")
	second, bySecond := newKey(t, "k", "k", "") // some issuers reuse the key ID when they rotate

	for _, step := range []struct {
		name             string
		entry            *string
		token            string
		refetch          jwks.Refetch
		seconds, fetches int64
		want             string
	}{
		{"never", &first, byFirst, jwks.Never, 0, 0, "refused"},
		{"down", nil, byFirst, jwks.Limited, 0, 1, "unavailable"},
		{"up again, too soon", &first, byFirst, jwks.Limited, 9, 1, "unavailable"},
		{"up again, from the issuer", &first, byFirst, jwks.Always, 0, 2, "ok"},
		{"rotated, too soon", &second, bySecond, jwks.Limited, 9, 2, "refused"},
		{"rotated, from the issuer", &second, bySecond, jwks.Always, 0, 3, "ok"},
		{"withdrawn", &second, byFirst, jwks.Limited, 10, 4, "refused"},
		{"down, with a known key", nil, bySecond, jwks.Always, 3600, 4, "ok"},
		{"down for a day", nil, bySecond, jwks.Always, 23 * 3600, 5, "unavailable"},
	} {
		i.entry.Store(step.entry)
		i.seconds.Add(step.seconds)
		payload, err := i.VerifyCompact(t.Context(), step.token, step.refetch)

		got := map[string]bool{"ok": string(payload) == "payload", "refused": errors.Is(err, jwks.ErrSignature),
			"unavailable": fault.Is(err, fault.Unavailable)}
		if !got[step.want] || i.fetches.Load() != step.fetches {
			t.Errorf("%s: got error %v after %d fetches, want %s after %d",
				step.name, err, i.fetches.Load(), step.want, step.fetches)
		}
	}
}

func TestConcurrentVerificationsShareOneFetch(t *testing.T) {
	t.Parallel()
	i := newIssuer(t)
	entry, token := newKey(t, "k", "k", "")
	i.entry.Store(&entry)

	var calls sync.WaitGroup
	for range 20 {
		calls.Go(func() {
			if _, err := i.VerifyCompact(t.Context(), token, jwks.Limited); err != nil {
				t.Error(err)
			}
		})
	}
	calls.Wait()

	if n := i.fetches.Load(); n != 1 {
		t.Errorf("JWKS fetches = %d, want 1", n)
	}
}

func FuzzParse(f *testing.F) {
	f.Add([]byte(`{"keys":[`+unusable+`,{"kty":"RSA","n":"AQAB","e":"AQAB"}]}`), false)
	f.Fuzz(func(t *testing.T, document []byte, bundle bool) {
		keys, err := jwks.Parse(document, bundle)
		if err != nil {
			return
		}
		for _, key := range keys.Tokens {
			if !key.IsPublic() {
				t.Errorf("Parse returned a key of type %T, want only public keys", key.Key)
			}
		}
	})
}
