package idpclient

import (
	"context"
	"crypto/subtle"
	"encoding/json"
	"time"

	"github.com/coreos/go-oidc/v3/oidc"

	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/internal/fetch"
	"github.com/iapmesh/iapmesh/keyring"
)

const (
	maxIDToken     = 128 << 10 // bytes; see Provider.read
	maxParsedToken = 1 << 20   // bytes; a larger token is not even verified
)

// verify verifies an ID token from the token endpoint. It returns the claims and, for a multi-tenant
// provider, the user's tenant. a is nil for a token obtained by a refresh. Such a token has no nonce, and its
// timestamps are not checked, because it has only just been received.
func (p *Provider) verify(ctx context.Context, a *Attempt, raw, accessToken string, now time.Time) (
	c Claims, tenant string, err error,
) {
	if raw == "" || len(raw) > maxParsedToken {
		return nil, "", fault.New(fault.Unauthenticated, "id token of %d bytes", len(raw))
	}

	payload := &plainClaims{KeySet: p.Keys}
	token, err := oidc.NewVerifier(p.Issuer, payload, &oidc.Config{
		// The issuer is checked below.
		ClientID: p.OIDC.ClientID, SupportedSigningAlgs: p.algorithms, SkipIssuerCheck: true,
		Now: func() time.Time { return now.Add(-keyring.Skew) }, SkipExpiryCheck: a == nil,
	}).Verify(ctx, raw)
	if fault.Is(payload.err, fault.Unavailable) {
		return nil, "", unusableToken{fault.New(fault.Unavailable, "its keys: %w", payload.err)}
	}
	if err != nil {
		return nil, "", unusableToken{fault.New(fault.Unauthenticated, "%w", fetch.WithoutAddress(err))}
	}

	c = payload.claims
	tenant, ours := p.Issued(token.Issuer)
	// Run the checks that go-oidc leaves to its caller (OpenID Connect Core 1.0 §3.1.3.7). Additional audiences
	// are harmless, because the token came directly from the provider for this attempt's nonce.
	switch _, named := c["azp"]; {
	case !ours:
		return nil, "", fault.New(fault.Unauthenticated, "issuer %.200q, want %.200q", token.Issuer, p.Issuer)
	case a != nil && subtle.ConstantTimeCompare([]byte(token.Nonce), []byte(a.Nonce)) != 1:
		return nil, "", fault.New(fault.Unauthenticated, "the id token's nonce is another")
	case named && c.Text("azp") != p.OIDC.ClientID:
		return nil, "", fault.New(fault.Unauthenticated, "the id token is authorized for %.100q", c["azp"])
	case a != nil && token.IssuedAt.After(now.Add(keyring.Skew)):
		return nil, "", unusableToken{fault.New(fault.Unauthenticated, "the id token was issued in the future")}
	case c.Text("sub") != token.Subject:
		return nil, "", fault.New(fault.Unauthenticated, "the id token has two subjects")
	}

	if token.AccessTokenHash != "" {
		if err := token.VerifyAccessToken(accessToken); err != nil {
			return nil, "", fault.New(fault.Unauthenticated, "%w", err)
		}
	}
	return c, tenant, nil
}

// plainClaims is an oidc.KeySet that saves the claims of the token it verifies. It hides distributed claims
// from go-oidc, which rejects tokens that name a claim source without an endpoint.
type plainClaims struct {
	oidc.KeySet
	claims Claims
	err    error // the KeySet's error, of which go-oidc keeps only the message
}

// VerifySignature implements oidc.KeySet.
func (k *plainClaims) VerifySignature(ctx context.Context, token string) ([]byte, error) {
	payload, err := k.KeySet.VerifySignature(ctx, token)
	k.err = err
	if err != nil {
		return nil, err
	}
	if k.claims, err = ParseClaims(payload); err != nil {
		return nil, err
	}
	rest := map[string]json.RawMessage{}
	for name, value := range k.claims {
		if name != "_claim_names" && name != "_claim_sources" {
			rest[name] = value
		}
	}
	return json.Marshal(rest)
}
