package userclient

import (
	"context"

	"github.com/go-jose/go-jose/v4"
	"github.com/go-jose/go-jose/v4/jwt"

	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/internal/identity"
)

// Identity asks the mesh who is signed in, and returns the user's subject, email address, groups and device.
// It never uses a cached token, so it fails for a revoked session. signInHost is set whenever a login is
// stored, even if the request fails.
func (c Client) Identity(ctx context.Context) (signInHost string, user identity.Identity, err error) {
	var in signIn
	if err := read(signInFile, &in); err != nil {
		return "", user, err
	}

	fresh, err := c.newToken(ctx, in, in.SignInHost)
	if err != nil {
		return in.SignInHost, user, err
	}

	var claims struct {
		Subject string           `json:"sub"`
		Email   string           `json:"email"`
		Groups  []string         `json:"groups"`
		Device  *identity.Device `json:"device"`
	}
	token, err := jwt.ParseSigned(fresh.Token, []jose.SignatureAlgorithm{jose.EdDSA})
	if err == nil {
		// TLS has authenticated the issuer, from which the token came directly.
		err = token.UnsafeClaimsWithoutVerification(&claims)
	}
	if err != nil {
		return in.SignInHost, user, fault.New(fault.Invalid, "parse the token from %s: %w", in.SignInHost, err)
	}

	user = identity.Identity{Subject: claims.Subject, Email: claims.Email, Groups: claims.Groups}
	user.Device = claims.Device
	return in.SignInHost, user, nil
}
