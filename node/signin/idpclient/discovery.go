package idpclient

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"net/http"
	"strings"

	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/internal/fetch"
)

// anyTenant is the placeholder in Entra ID's issuer for multi-tenant applications (common, organizations). In
// each ID token, the user's tenant replaces it
// (https://learn.microsoft.com/entra/identity-platform/access-tokens#multitenant-applications).
const anyTenant = "{tenantid}"

// discovery is a provider's discovery document (OpenID Connect Discovery 1.0 §3).
type discovery struct {
	Issuer        string   `json:"issuer"`
	Authorization string   `json:"authorization_endpoint"`
	Token         string   `json:"token_endpoint"`
	UserInfo      string   `json:"userinfo_endpoint"`
	EndSession    string   `json:"end_session_endpoint"`
	Revocation    string   `json:"revocation_endpoint"`
	JWKS          string   `json:"jwks_uri"`
	Scopes        []string `json:"scopes_supported"`
	Algorithms    []string `json:"id_token_signing_alg_values_supported"`
	AuthMethods   []string `json:"token_endpoint_auth_methods_supported"`
	SendsIss      bool     `json:"authorization_response_iss_parameter_supported"`
	Prompts       []string `json:"prompt_values_supported"`
	Responses     []string `json:"response_types_supported"`
	Grants        []string `json:"grant_types_supported"`
	Classes       []string `json:"acr_values_supported"`
}

// UnmarshalJSON implements json.Unmarshaler. It ignores fields whose type differs from the standard's.
func (d *discovery) UnmarshalJSON(document []byte) error {
	type fields discovery
	err := json.Unmarshal(document, (*fields)(d)) // decoding continues after a type error
	if wrong, ok := errors.AsType[*json.UnmarshalTypeError](err); ok && wrong.Field != "" {
		return nil
	}
	return err
}

// fetchDiscovery fetches an issuer's discovery document and verifies that it belongs to that issuer. Its
// errors are Unavailable.
func fetchDiscovery(ctx context.Context, client *http.Client, issuer string) (*discovery, error) {
	at, doc := strings.TrimSuffix(issuer, "/")+"/.well-known/openid-configuration", &discovery{}
	if err := fetch.JSON(ctx, client, at, doc); err != nil {
		return nil, fmt.Errorf("%w: check oidc.issuer", err)
	}
	if !sameIssuer(issuer, doc.Issuer) {
		return nil, fault.New(fault.Unavailable, "the issuer of %.200s is %.200q: write that as oidc.issuer, "+
			"if it is the provider that you mean", at, doc.Issuer)
	}
	for _, endpoint := range []string{doc.Authorization, doc.Token, doc.JWKS} {
		if fetch.HTTPS(endpoint) == nil {
			return nil, fault.New(fault.Unavailable, "endpoint %.200q is no https URL", endpoint)
		}
	}
	return doc, nil
}

// sameIssuer reports whether a discovery document's issuer matches the configured issuer. It ignores a
// trailing slash, which people often omit. A multi-tenant issuer must be on the same host.
func sameIssuer(configured, found string) bool {
	if strings.TrimSuffix(configured, "/") == strings.TrimSuffix(found, "/") {
		return true
	}
	a, b := fetch.HTTPS(configured), fetch.HTTPS(found)
	return a != nil && b != nil && a.Host == b.Host && strings.Count(found, anyTenant) == 1 &&
		strings.Contains(b.Path, "/"+anyTenant)
}

// Issued reports whether issuer identifies this provider. For a multi-tenant provider, it also returns the
// tenant.
func (p *Provider) Issued(issuer string) (tenant string, ok bool) {
	before, after, multiTenant := strings.Cut(p.Issuer, anyTenant)
	if !multiTenant {
		return "", strings.TrimSuffix(issuer, "/") == strings.TrimSuffix(p.Issuer, "/") ||
			// Google documents both forms of its issuer.
			p.Issuer == "https://accounts.google.com" && issuer == "accounts.google.com"
	}
	tenant, ok = strings.CutPrefix(issuer, before)
	if ok {
		tenant, ok = strings.CutSuffix(tenant, after)
	}
	return tenant, ok && tenant != "" && len(tenant) <= 64 && Plain(tenant, 64) == tenant
}

// isOwnIssuer reports whether the provider may identify itself as issuer in a callback, before the user's
// tenant is known.
func (p *Provider) isOwnIssuer(issuer string) bool {
	_, ok := p.Issued(issuer)
	return ok || issuer == p.Issuer || issuer == p.OIDC.Issuer
}
