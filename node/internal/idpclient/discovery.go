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

// anyTenant is in the issuer of Entra ID for accounts of many tenants (common, organizations). Each ID token
// names the tenant of its user in this place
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

// UnmarshalJSON leaves out the entries that have another type than the standard's.
func (d *discovery) UnmarshalJSON(document []byte) error {
	type fields discovery
	err := json.Unmarshal(document, (*fields)(d)) // it goes on after a wrong type
	if wrong, ok := errors.AsType[*json.UnmarshalTypeError](err); ok && wrong.Field != "" {
		return nil
	}
	return err
}

// fetchDiscovery returns the document of an issuer, if it is that issuer's. Its errors are Unavailable.
func fetchDiscovery(ctx context.Context, client *http.Client, issuer string) (*discovery, error) {
	at, doc := strings.TrimSuffix(issuer, "/")+"/.well-known/openid-configuration", &discovery{}
	if err := fetch.JSON(ctx, client, at, doc); err != nil {
		return nil, fmt.Errorf("%w: check oidc.issuer", err)
	}
	if !sameIssuer(issuer, doc.Issuer) {
		return nil, fault.New(fault.Unavailable, "the issuer of %.200s is %.200q: if this is the intended "+
			"provider, set oidc.issuer to that value", at, doc.Issuer)
	}
	for _, endpoint := range []string{doc.Authorization, doc.Token, doc.JWKS} {
		if fetch.HTTPS(endpoint) == nil {
			return nil, fault.New(fault.Unavailable, "endpoint %.200q is not an https URL", endpoint)
		}
	}
	return doc, nil
}

// sameIssuer reports whether a discovery document's issuer is the one that was configured. A slash at the end
// makes no difference: many people leave it out. A document for any tenant must come from the same host.
func sameIssuer(configured, found string) bool {
	if strings.TrimSuffix(configured, "/") == strings.TrimSuffix(found, "/") {
		return true
	}
	a, b := fetch.HTTPS(configured), fetch.HTTPS(found)
	return a != nil && b != nil && a.Host == b.Host && strings.Count(found, anyTenant) == 1 &&
		strings.Contains(b.Path, "/"+anyTenant)
}

// Issued reports whether an issuer is this provider, and for which tenant, if it has many.
func (p *Provider) Issued(issuer string) (tenant string, ok bool) {
	before, after, many := strings.Cut(p.Issuer, anyTenant)
	if !many {
		return "", strings.TrimSuffix(issuer, "/") == strings.TrimSuffix(p.Issuer, "/") ||
			p.Issuer == "https://accounts.google.com" && issuer == "accounts.google.com" // as its docs say
	}
	tenant, ok = strings.CutPrefix(issuer, before)
	if ok {
		tenant, ok = strings.CutSuffix(tenant, after)
	}
	return tenant, ok && tenant != "" && len(tenant) <= 64 && Plain(tenant, 64) == tenant
}

// callsItself reports whether a provider may name an issuer as itself before it is known who signs in.
func (p *Provider) callsItself(issuer string) bool {
	_, ok := p.Issued(issuer)
	return ok || issuer == p.Issuer || issuer == p.OIDC.Issuer
}
