package idp

import (
	"crypto/hmac"
	"crypto/sha256"
	"encoding/hex"
	"encoding/json"
	"slices"
	"time"

	"github.com/go-jose/go-jose/v4"

	"github.com/iapmesh/iapmesh/internal/fault"
)

// sessionID returns the sid claim, which is the same for all tokens from one sign-in.
func (s *storage) sessionID(subject string, at time.Time) string {
	secret, _ := s.key.Bytes() // cannot fail for a valid signing key
	mac := hmac.New(sha256.New, secret)
	mac.Write([]byte(subject + " " + at.UTC().Format(time.RFC3339Nano)))
	return hex.EncodeToString(mac.Sum(nil)[:16])
}

// SignReport signs a token that a provider pushes to its clients, such as a logout token or another security
// event token (RFC 8417).
func (p *Provider) SignReport(claims map[string]any) (string, error) {
	payload, err := json.Marshal(claims)
	if err != nil {
		return "", fault.New(fault.Invalid, "claims: %w", err)
	}
	signer, err := jose.NewSigner(jose.SigningKey{Algorithm: jose.ES256,
		Key: jose.JSONWebKey{Key: p.store.key, KeyID: p.store.kid}}, nil)
	if err != nil {
		return "", fault.New(fault.Internal, "signer: %w", err)
	}
	signed, err := signer.Sign(payload)
	if err != nil {
		return "", fault.New(fault.Internal, "sign: %w", err)
	}
	return signed.CompactSerialize()
}

// SessionIDs returns the IDs of a user's sessions that have refresh tokens, newest first.
func (p *Provider) SessionIDs(username string) []string {
	s := p.store
	s.mu.Lock()
	defer s.mu.Unlock()
	var tokens []refreshToken
	for _, t := range s.refresh {
		if u, err := s.user(t.subject); err == nil && u.Username == username {
			tokens = append(tokens, t)
		}
	}
	slices.SortFunc(tokens, func(a, b refreshToken) int { return b.at.Compare(a.at) })
	var ids []string
	for _, t := range tokens {
		ids = append(ids, s.sessionID(t.subject, t.at))
	}
	return slices.Compact(ids)
}
