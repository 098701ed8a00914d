package resource

import (
	"cmp"
	"maps"
	"slices"
	"strings"

	"github.com/iapmesh/iapmesh/internal/text/lazy"
)

// The presets that code refers to.
const (
	GitHub   = "github" // the one provider that speaks no OpenID Connect, but OAuth and its own API
	Google   = "google"
	Keycloak = "keycloak"
	Authelia = "authelia"
	Dex      = "dex"
)

// The values of OIDC.AccessType.
const (
	AccessOffline = "offline"
	AccessOnline  = "online"
)

// Preset is what is special about an identity provider. What a resource says itself counts first.
type Preset struct {
	Issuer      string // default; empty: each customer has their own, such as Like
	Like        string
	Scopes      []string // default; groups is left out where the provider does not know it
	GroupsClaim string
	Graph       string // see OIDC.MicrosoftGraph
	SignOut     string // path of the end_session_endpoint after the issuer, if the discovery document has none
	// To revoke one refresh token ends all that the user has for this client: their other browsers, too.
	OneGrant bool
}

// presets has a row for each provider, with its source. It is never written.
var presets = map[string]Preset{
	// https://developers.google.com/identity/openid-connect/openid-connect: no groups, no sign-out.
	// https://developers.google.com/identity/protocols/oauth2/web-server#tokenrevoke
	Google: {Issuer: "https://accounts.google.com", OneGrant: true},
	// https://learn.microsoft.com/entra/identity-platform/v2-protocols-oidc
	"entra": {Like: "https://login.microsoftonline.com/TENANT-ID/v2.0", Graph: "https://graph.microsoft.com"},
	// https://developer.okta.com/docs/guides/customize-tokens-groups-claim: an organization's own server lists
	// groups for this scope alone, and a custom server does not know it.
	"okta": {Like: "https://ORGANIZATION.okta.com", Scopes: []string{"openid", "email", "profile", "groups"}},
	// https://www.keycloak.org/docs/latest/server_admin/#_protocol-mappers: realm roles are there in each realm,
	// a claim with groups has to be made first.
	Keycloak: {Like: "https://HOST/realms/REALM", GroupsClaim: "realm_access.roles", OneGrant: true},
	// https://auth0.com/docs/secure/tokens/json-web-tokens/create-custom-claims: nobody can set a claim groups.
	// https://auth0.com/docs/authenticate/login/logout/log-users-out-of-auth0: older tenants hide the endpoint.
	// https://auth0.com/docs/secure/tokens/refresh-tokens/revoke-refresh-tokens
	"auth0": {Like: "https://TENANT.auth0.com/", GroupsClaim: "https://iapmesh/groups", SignOut: "oidc/logout",
		OneGrant: true},
	// https://www.authelia.com/integration/openid-connect/openid-connect-1.0-claims/#scope-definitions
	Authelia: {Like: "https://auth.example.com", Scopes: []string{"openid", "email", "profile", "groups"}},
	// https://dexidp.io/docs/configuration/custom-scopes-claims-clients/#scopes
	Dex: {Like: "https://dex.example.com", Scopes: []string{"openid", "email", "profile", "groups"},
		OneGrant: true},
	// https://docs.github.com/apps/oauth-apps/building-oauth-apps/scopes-for-oauth-apps
	GitHub: {Issuer: "https://github.com", Scopes: []string{"read:user", "user:email", "read:org"}},
}

// PresetNames lists the names that preset may have.
func PresetNames() []string { return slices.Sorted(maps.Keys(presets)) }

// Special returns what is special about the provider; nothing without a preset.
func (p *IdentityProvider) Special() Preset { return presets[p.Preset] }

var keycloakIssuer = lazy.MustCompile(`^https://[^/]+(/[^/]+)?/realms/[^/]+$`)

// Product names the provider's software as a preset does. Without a preset, Google and Keycloak are known by
// their issuers: what keeps the wrong user out must not depend on one. Empty: it is not known.
func (p *IdentityProvider) Product() string {
	switch issuer := strings.TrimSuffix(p.OIDC.Issuer, "/"); {
	case p.Preset != "":
		return p.Preset
	case issuer == presets[Google].Issuer:
		return Google
	case keycloakIssuer.MatchString(issuer) && !strings.Contains(issuer, "/oauth2/realms/"): // ForgeRock's
		return Keycloak
	}
	return ""
}

// AsksOffline reports whether the mesh asks for offline access, if the provider has it. By default it does
// not at Google, where each sign-in would ask for consent, nor at Keycloak, which has refresh tokens without
// it, and would end the user's session for other applications (github.com/keycloak/keycloak/issues/36921).
func (p *IdentityProvider) AsksOffline() bool {
	if p.OIDC.AccessType != "" {
		return p.OIDC.AccessType == AccessOffline
	}
	return slices.Contains(p.OIDC.Scopes, "offline_access") || p.Product() != Google && p.Product() != Keycloak
}

// withPreset returns the provider with what its preset adds.
func (p *IdentityProvider) withPreset() *IdentityProvider {
	out, special := *p, p.Special()
	o := &out.OIDC
	o.Issuer = cmp.Or(o.Issuer, special.Issuer)
	// Microsoft Graph knows no other claim, and a national cloud has its own.
	if o.GroupsClaim == "" && strings.HasPrefix(o.Issuer, "https://login.microsoftonline.com/") {
		o.MicrosoftGraph = cmp.Or(o.MicrosoftGraph, special.Graph)
	}
	o.GroupsClaim = cmp.Or(o.GroupsClaim, special.GroupsClaim)
	return &out
}

// CanReauthenticate reports whether the provider can be asked for a user's credentials again, and says when
// the user gave them. GitHub has no id token, Dex 2.45.1 sends no auth_time, and Google takes no such
// request (https://developers.google.com/identity/siwg/security-bundle).
func (p *IdentityProvider) CanReauthenticate() bool {
	return p.Product() != GitHub && p.Product() != Google && p.Product() != Dex
}

// MustReauthenticate reports whether the provider's users are asked for their credentials after a revocation
// or a refused refresh. Dex is included although it cannot prove the result: its upstream provider may still
// have a session on a lost laptop, so only an administrator can waive the proof after a revocation.
func (p *IdentityProvider) MustReauthenticate() bool {
	return p.CanReauthenticate() || p.Product() == Dex
}
