package idp

import "time"

// MultiFactor is the authentication class (acr) that the discovery document advertises. The provider also
// grants any other requested class.
const MultiFactor = "http://schemas.openid.net/pape/policies/2007/06/multi-factor"

// StepUp selects how the provider responds when a client requests an authentication class with acr_values.
type StepUp int32

// The values of StepUp.
const (
	// Deliver shows the form and accepts the password as a second factor too. The ID token has the first
	// requested class, and mfa in amr. The provider's session remembers both.
	Deliver StepUp = iota
	Ignore         // behave as if no class was requested
	Refuse         // fail with unmet_authentication_requirements
)

// SetStepUp sets how the provider handles future step-up requests. The default is Deliver.
func (p *Provider) SetStepUp(s StepUp) { p.store.stepUp.Store(int32(s)) }

// authentication records who signed in, when and how.
type authentication struct {
	subject  string
	authTime time.Time
	class    string // the acr value; empty for a password-only sign-in
}

// methods returns the values of the amr claim (RFC 8176).
func (a authentication) methods() []string {
	if a.class == "" {
		return []string{"pwd"}
	}
	return []string{"pwd", "mfa"}
}

// wantedClass returns the client's preferred authentication class, or "" if it requested none.
func (a authRequest) wantedClass() string {
	if len(a.request.ACRValues) == 0 {
		return ""
	}
	return a.request.ACRValues[0]
}
