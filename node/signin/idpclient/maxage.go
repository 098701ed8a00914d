package idpclient

import (
	"context"
	"strings"
	"time"

	"github.com/iapmesh/iapmesh/internal/fetch"
	"github.com/iapmesh/iapmesh/node/resource"
)

// Authorization endpoint suffixes that identify a product when no preset is configured.
const (
	authentikEndpoint = "/application/o/authorize/"
	oktaEndpoint      = "/v1/authorize"
)

// oktaMetadataWait limits how long an optional document may delay a sign-in.
const oktaMetadataWait = 3 * time.Second

// reauthenticationAge returns the max_age that goes with prompt=login when a user must authenticate again.
// The parameter obliges the provider to send auth_time. OpenID Connect makes 0 equivalent to prompt=login,
// but several providers fail with 0.
//
// A larger value weakens nothing: the browser can change the request anyway, so callers compare the signed
// auth_time with the start of the attempt.
func (p *Provider) reauthenticationAge(ctx context.Context) time.Duration {
	switch {
	case p.hasContexts():
		// Entra ID reportedly expires its tokens max_age after auth_time, which is when the user typed the
		// password (keycloak/keycloak#46078; AzureAD/microsoft-authentication-library-for-python#444 and #455).
		// The value must therefore outlast a sign-in with a slow second factor, which may take 10 minutes.
		return 15 * time.Minute

	case strings.HasSuffix(p.doc.Authorization, authentikEndpoint):
		// authentik ignores 0, and honors prompt=login once per session (providers/oauth2/views/authorize.py). It
		// checks max_age again when the browser returns from the login, so 1 would loop on a slow network.
		return 15 * time.Second

	case p.product == resource.Authelia:
		// With 0, Authelia asks for another login right after the user has logged in (RequestFormRequiresLogin in
		// internal/oidc/util.go).
		return time.Second

	case p.product == "okta", strings.HasSuffix(p.doc.Authorization, oktaEndpoint):
		// Okta Identity Engine accepts 0, but Classic Engine needs 1
		// (developer.okta.com/docs/guides/step-up-authentication).
		if !p.isOktaIdentityEngine(ctx) {
			return time.Second
		}
	}
	return 0
}

// isOktaIdentityEngine reports whether an Okta organization uses Identity Engine, according to its public
// metadata. It returns false on error.
func (p *Provider) isOktaIdentityEngine(ctx context.Context) bool {
	ctx, cancel := context.WithTimeout(ctx, oktaMetadataWait)
	defer cancel()

	var organization struct {
		Pipeline string `json:"pipeline"`
	}
	host := fetch.HTTPS(p.doc.Authorization).Host // fetchDiscovery has validated the URL
	err := fetch.JSON(ctx, p.HTTP, "https://"+host+"/.well-known/okta-organization", &organization)
	return err == nil && organization.Pipeline == "idx"
}
