package userclient

import (
	"context"
	"net/http"

	"github.com/go-jose/go-jose/v4"
	"github.com/go-jose/go-jose/v4/jwt"

	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/internal/identity"
	"github.com/iapmesh/iapmesh/node/signin/login"
)

// Identity asks the mesh who is signed in, and returns the user's subject, email address, groups and device.
// It fails for a revoked session. signInHost is set whenever a login is stored, even if the request fails.
func (c Client) Identity(ctx context.Context) (signInHost string, user identity.Identity, err error) {
	var in signIn
	if err := read(signInFile, &in); err != nil {
		return "", user, err
	}

	fresh, err := c.awaitToken(ctx, in, in.SignInHost)
	if err == nil {
		err = c.checkToken(ctx, in, fresh.Token)
	}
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
		// The token came directly from the issuer over TLS, so its signature need not be verified.
		err = token.UnsafeClaimsWithoutVerification(&claims)
	}
	if err != nil {
		return in.SignInHost, user, fault.New(fault.Invalid, "parse the token from %s: %w", in.SignInHost, err)
	}

	user = identity.Identity{Subject: claims.Subject, Email: claims.Email, Groups: claims.Groups}
	user.Device = claims.Device
	return in.SignInHost, user, nil
}

// checkToken verifies a token with a request that requires a session. Obtaining a token is not enough,
// because a proxy caches its last renewal for a minute, even if a revocation has since invalidated the token.
func (c Client) checkToken(ctx context.Context, in signIn, token string) error {
	address := "https://" + in.SignInHost + login.PathClusters
	r, err := http.NewRequestWithContext(ctx, http.MethodGet, address, http.NoBody)
	if err != nil {
		return fault.New(fault.Invalid, "contact %s: %w", in.SignInHost, err)
	}
	if r.Header, err = c.cookies(in, hostName(in.SignInHost), token); err != nil {
		return err
	}

	err = c.do(r, nil)
	if fault.Is(err, fault.NotFound) {
		return fault.New(fault.NotFound, "%s runs a release that cannot verify a login", in.SignInHost)
	}
	return err
}
