package app

import (
	"encoding/json"
	"net/http"

	"github.com/go-jose/go-jose/v4/jwt"

	"github.com/iapmesh/iapmesh/client"
)

// Claims holds the claims of an assertion.
type Claims struct {
	jwt.Claims
	Email     string   `json:"email,omitempty"`
	Name      string   `json:"name,omitempty"`
	Groups    []string `json:"groups"`
	SessionID string   `json:"sid,omitempty"`
}

// Verifier identifies callers by verifying their assertions.
type Verifier struct {
	verifier *client.Verifier
	err      error // set if verifier could not be created; every caller is then unverified
}

// NewVerifier returns a verifier for the assertions that c trusts. It fetches no keys until it is first used.
func NewVerifier(c Config) *Verifier {
	c = c.withDefaults("verifier")
	v, err := client.NewVerifier(client.VerifierConfig{Issuer: c.Issuer, Audience: c.Audience, JWKSURLs: c.JWKS,
		HTTPClient: c.Client, Logger: c.Logger})
	return &Verifier{v, err}
}

// Caller verifies the request's assertion and returns the result.
func (v *Verifier) Caller(r *http.Request) Caller {
	if v.err != nil {
		return Caller{Reason: v.err.Error()}
	}
	who, err := v.verifier.Verify(r)
	claims := &Claims{Groups: []string{}}
	if err == nil {
		err = json.Unmarshal(who.Claims, claims)
	}
	if err != nil {
		return Caller{Reason: err.Error()}
	}
	return Caller{Verified: true, Claims: claims}
}
