package idpclient

import (
	"cmp"
	"slices"
	"strings"

	"github.com/iapmesh/iapmesh/node/resource"
)

// Prompts tell a provider how to interact with the user before it responds.
const (
	PromptSelect = "select_account" // OpenID Connect Core 1.0 §3.1.2.1
	PromptLogin  = "login"
	// PromptReauthenticate asks the user for their credentials again, for a step-up or after a revocation. It
	// is sent as prompt=login with max_age, or as ForceAuthn for SAML.
	PromptReauthenticate = "reauthenticate"
)

// Prompt returns the prompt that lets the user choose an account if choose is set. Otherwise it returns "",
// so a provider that recognizes the user does not prompt at all.
func (p *Provider) Prompt(choose bool) string {
	switch {
	case !choose:
		return ""
	case p.prompts != nil && !slices.Contains(p.prompts, PromptSelect):
		return PromptLogin
	}
	return PromptSelect
}

// maxLoginHint limits a login hint in bytes, because a cookie holds it.
const maxLoginHint = 256

// loginHint returns the login_hint for the user of an ID token. Without it, Google and Entra ID show their
// account chooser at every recheck to a user who has several accounts. Other providers get no hint.
func (p *Provider) loginHint(c Claims) string {
	var hint string
	switch {
	case p.product == resource.Google:
		hint = c.Text("sub")
	case p.product == "entra" || strings.HasPrefix(p.OIDC.Issuer, "https://login.microsoftonline."):
		hint = cmp.Or(c.Text("preferred_username"), c.Text("upn"), c.Text("email"))
	}

	if len(hint) > maxLoginHint {
		return ""
	}
	return hint
}

// ignoresSelectAccount reports whether a provider is known to ignore prompt=select_account and sign in the
// user it remembers. Authelia does so even though it advertises the value. Without a preset, the product is
// recognized by its authorization endpoint.
func ignoresSelectAccount(product, authorization string) bool {
	return slices.Contains([]string{resource.Authelia, resource.Keycloak, "okta", "auth0"}, product) ||
		strings.HasSuffix(authorization, authentikEndpoint) || strings.HasSuffix(authorization, oktaEndpoint)
}

// EndSession returns the URL that ends the user's session at the provider, or "" if the provider has no such
// endpoint.
func (p *Provider) EndSession(idToken, state, returnTo string) string {
	if p.endSessionURL == nil {
		return ""
	}
	to := *p.endSessionURL
	query := to.Query()
	query.Set("post_logout_redirect_uri", returnTo)
	query.Set("state", state)
	if idToken != "" { // some providers refuse to sign a user out without it
		query.Set("id_token_hint", idToken)
	} else {
		query.Set("client_id", p.OIDC.ClientID)
	}
	to.RawQuery = query.Encode()
	return to.String()
}
