package jointoken

import (
	"bytes"
	"context"
	"encoding/json"
	"strings"
	"time"
	"unicode/utf8"

	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/internal/fetch"
	"github.com/iapmesh/iapmesh/internal/text/pemtext"
	"github.com/iapmesh/iapmesh/internal/token/jwks"
	"github.com/iapmesh/iapmesh/keyring"
)

// keysWait is how long a join waits for a fetch that another join started. A hanging issuer must not let
// unauthenticated clients occupy all join slots.
const keysWait = 2 * time.Second

// source identifies where an issuer's public keys come from.
type source struct{ issuer, keys, keysURL, ca string }

func sourceOf(rule *keyring.TokenRule, keysURL string) source {
	return source{issuer: rule.Issuer, keys: rule.Keys, keysURL: keysURL, ca: rule.CA}
}

// CheckRule returns an Invalid error if a rule's public keys or CA are unusable. keyring.IssueKey checks the
// rest of the rule.
func CheckRule(rule *keyring.TokenRule) error {
	if len(rule.Keys) > keyring.MaxIssuerKeys || len(rule.CA) > keyring.MaxIssuerKeys ||
		!utf8.ValidString(rule.Keys) || !utf8.ValidString(rule.CA) {
		return fault.New(fault.Invalid, "issuer: its keys and its CA must each be text of at most %d bytes",
			keyring.MaxIssuerKeys)
	}
	if hasPrivateKey(rule) {
		return fault.New(fault.Invalid, "issuer: the input contains a private key: provide only public keys and "+
			"certificates")
	}
	_, err := newCache(sourceOf(rule, ""), time.Now)
	return err
}

// hasPrivateKey reports whether a rule contains private key material, which viewers of the provisioning key's
// record must not see.
func hasPrivateKey(rule *keyring.TokenRule) bool {
	var set struct {
		Keys []struct{ D, K json.RawMessage }
	}
	_ = json.Unmarshal([]byte(rule.Keys), &set) // an invalid key set is rejected later
	for _, key := range set.Keys {
		if key.D != nil || key.K != nil {
			return true
		}
	}
	return bytes.Contains(pemtext.Clean([]byte(rule.CA)), []byte("PRIVATE KEY-----"))
}

// Try checks that the public keys of a rule's issuer can be fetched, unless the rule includes them.
func Try(ctx context.Context, rule *keyring.TokenRule) error {
	cache, err := newCache(sourceOf(rule, ""), time.Now)
	if err != nil {
		return err
	}
	return cache.Fetch(ctx)
}

func newCache(from source, now func() time.Time) (*jwks.Cache, error) {
	if from.keys != "" {
		keys, err := jwks.Parse([]byte(from.keys), false)
		if err != nil {
			return nil, fault.New(fault.Invalid, "the issuer's keys: %w", err)
		}
		return jwks.Fixed(keys), nil
	}
	client, err := fetch.NewClient(from.ca, 0)
	if err != nil {
		return nil, fault.New(fault.Invalid, "the issuer's %w", err)
	}
	if from.keysURL != "" {
		return jwks.New(jwks.Config{Client: client, Now: now, URL: from.keysURL}), nil
	}
	// OpenID Connect Discovery 1.0 §4
	return jwks.New(jwks.Config{Client: client, Now: now, Issuers: []string{from.issuer},
		URL: strings.TrimSuffix(from.issuer, "/") + "/.well-known/openid-configuration"}), nil
}

func (v *Verifier) cacheOf(from source, now func() time.Time) (*jwks.Cache, error) {
	v.mu.Lock()
	defer v.mu.Unlock()
	if cache := v.caches[from]; cache != nil {
		return cache, nil
	}
	cache, err := newCache(from, now)
	if err != nil {
		return nil, err
	}
	if v.caches == nil {
		v.caches = map[source]*jwks.Cache{}
	}
	v.caches[from] = cache
	return cache, nil
}

// signedPayload returns the payload of a token that the issuer has signed.
func (v *Verifier) signedPayload(
	ctx context.Context, from source, token string, now func() time.Time,
) ([]byte, error) {
	cache, err := v.cacheOf(from, now)
	if err != nil {
		return nil, err
	}
	if cache.Due() { // the issuer may have withdrawn a key
		// Ignore the caller's cancellation, so that a client that disconnects cannot make the fetch fail for
		// others. If the fetch fails, the cached keys remain valid.
		_ = cache.Fetch(context.WithoutCancel(ctx))
	}
	ctx, cancel := context.WithTimeout(ctx, keysWait)
	defer cancel()
	return cache.VerifyCompact(ctx, token, jwks.Limited)
}
