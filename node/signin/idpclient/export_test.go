package idpclient

import (
	"context"
	"net/http"
	"time"

	"github.com/iapmesh/iapmesh/internal/identity"
	"github.com/iapmesh/iapmesh/node/resource"
	"github.com/iapmesh/iapmesh/node/state"
)

// IdentityOf parses a JSON claims payload into an identity.
func IdentityOf(provider string, spec resource.OIDC, payload []byte) (identity.Identity, error) {
	c, err := ParseClaims(payload)
	if err != nil {
		return identity.Identity{}, err
	}
	who, _, err := c.identityOf(provider, "", &spec)
	return who, err
}

// RateLimitOf exposes rateLimitOf.
func RateLimitOf(r *http.Response, now time.Time, github bool) *RateLimitError {
	return rateLimitOf(r, now, github)
}

// ParseRetryAfter reads a Retry-After header.
func ParseRetryAfter(value string) time.Duration {
	return parseRetryAfter(http.Header{"Retry-After": {value}}, time.Now())
}

// Exchange exposes the part of Interpret that redeems an authorization code.
func (c *Client) Exchange(
	ctx context.Context, view *state.View, p *Provider, a Attempt, code string,
) (Proof, error) {
	return c.redeem(ctx, view, p, a, code)
}
