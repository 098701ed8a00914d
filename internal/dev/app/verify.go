package app

import (
	"encoding/json"
	"net/http"

	"github.com/go-jose/go-jose/v4/jwt"

	"github.com/iapmesh/iapmesh/client"
)

// Claims are those of an assertion.
type Claims struct {
	jwt.Claims
	Email     string   `json:"email,omitempty"`
	Name      string   `json:"name,omitempty"`
	Groups    []string `json:"groups"`
	SessionID string   `json:"sid,omitempty"`
}

// Verifier says who calls, or why that is not known.
type Verifier struct {
	verifier *client.Verifier
	err      error // why there is none: echo also runs without one, and then believes nobody
}

// NewVerifier makes a verifier that believes what c says. It fetches nothing before it is first asked.
func NewVerifier(c Config) *Verifier {
	c = c.withDefaults("verifier")
	v, err := client.NewVerifier(client.VerifierConfig{Issuer: c.Issuer, Audience: c.Audience, JWKSURLs: c.JWKS,
		HTTPClient: c.Client, Logger: c.Logger})
	return &Verifier{v, err}
}

// Caller says who calls by the request's assertion.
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
