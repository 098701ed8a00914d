package resource

import (
	"cmp"
	"errors"

	"github.com/iapmesh/iapmesh/internal/diag"
)

// SharedSignals configures a stream of user events from an identity provider (OpenID Shared Signals Framework
// 1.0). Either the provider pushes the events to the mesh (RFC 8935), or the leader polls for them (RFC
// 8936).
type SharedSignals struct {
	Issuer string `json:"issuer,omitempty" yaml:"issuer"` // defaults to oidc.issuer
	// The aud claim of the stream's events.
	Audience    string `json:"audience" yaml:"audience"`
	EndpointURL string `json:"endpoint_url,omitempty" yaml:"endpoint_url"` // the transmitter's poll endpoint
	// Bearer token, for both push and poll.
	Token SecretRef `json:"token,omitzero" yaml:"token"`

	// TokenURL is where the leader obtains short-lived tokens for EndpointURL, using the client credentials
	// grant (RFC 6749 §4.4).
	TokenURL     string    `json:"token_url,omitempty" yaml:"token_url"`
	ClientID     string    `json:"client_id,omitempty" yaml:"client_id"`
	ClientSecret SecretRef `json:"client_secret,omitzero" yaml:"client_secret"`
	Scope        string    `json:"scope,omitempty" yaml:"scope"` // space-separated
}

func (p *IdentityProvider) validateSignals() error {
	s := p.SharedSignals
	if s == (SharedSignals{}) {
		return nil
	}
	var errs []error
	if s.Audience == "" {
		errs = append(errs, diag.FieldError("shared_signals.audience", ": is required: set it to the "+
			"stream's aud value"))
	}
	if issuer := cmp.Or(s.Issuer, p.OIDC.Issuer, p.Special().Issuer); !validIssuer(issuer) {
		errs = append(errs, diag.FieldError("shared_signals.issuer",
			" %.200q: must be an https URL without query, fragment or user", issuer))
	}

	if s.EndpointURL != "" && !validEndpoint(s.EndpointURL) {
		errs = append(errs, diag.FieldError("shared_signals.endpoint_url",
			" %.200q: must be an https URL without fragment or user", s.EndpointURL))
	}
	if s.EndpointURL != "" && s.Token.Secret == "" && s.TokenURL == "" {
		errs = append(errs, diag.FieldError("shared_signals.token",
			": is required with endpoint_url, unless there is a token_url"))
	}
	return errors.Join(append(errs, s.validateClient())...)
}

func (s SharedSignals) validateClient() error {
	switch {
	case s.TokenURL == "" && s.ClientID+s.ClientSecret.Secret+s.Scope == "":
	case !validEndpoint(s.TokenURL):
		return diag.FieldError("shared_signals.token_url", " %.200q: must be an https URL without fragment "+
			"or user when client_id, client_secret or scope is set", s.TokenURL)
	case s.EndpointURL == "" || s.ClientID == "" || s.ClientSecret.Secret == "":
		return diag.FieldError("shared_signals.token_url",
			": needs endpoint_url, client_id and client_secret")
	}
	return nil
}
