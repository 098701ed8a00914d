package idpclient

import (
	"encoding/json"
	"slices"
	"strings"

	"golang.org/x/oauth2"

	"github.com/iapmesh/iapmesh/internal/identity"
	"github.com/iapmesh/iapmesh/internal/text/lazy"
	"github.com/iapmesh/iapmesh/node/signin/saml"
)

// ErrNoSuchClass means that the provider reported that it cannot deliver the requested authentication class.
// That response is unsigned, so it may only affect the message shown to the user.
var ErrNoSuchClass = saml.ErrNoSuchClass

// Authentication classes that indicate MFA.
const (
	// classMultiFactor is defined in OpenID Provider Authentication Policy Extension 1.0 §4.
	classMultiFactor = "http://schemas.openid.net/pape/policies/2007/06/multi-factor"
	classREFEDS      = "https://refeds.org/profile/mfa"
	// https://developer.okta.com/docs/guides/step-up-authentication/main/
	classOktaTwoFactors = "urn:okta:loa:2fa:any"
)

var entraContext = lazy.MustCompile(`^c\d+$`)

// hasContexts reports whether the provider is Entra ID, which has authentication contexts instead of acr.
func (p *Provider) hasContexts() bool { return identity.UsesAuthContexts(p.product, p.Issuer) }

// wantedClasses returns the authentication classes to request. The provider may satisfy any one of them, so
// the MFA classes are never added to the classes that a rule requires.
func (p *Provider) wantedClasses(a Attempt) []string {
	if len(a.ACR) == 0 && a.MFA {
		return p.mfaClasses
	}
	return a.ACR
}

// CountsAsMFA reports whether any of the classes is in the provider's mfa_acr.
func (p *Provider) CountsAsMFA(classes []string) bool {
	return slices.ContainsFunc(classes, func(class string) bool { return slices.Contains(p.mfaClasses, class) })
}

// InferMFA adds "mfa" to the user's methods if one of their signed classes is in the provider's mfa_acr.
func (p *Provider) InferMFA(who *identity.Identity) {
	if !who.HasMFA() && p.CountsAsMFA(who.ACR) {
		who.AMR = slices.Concat(who.AMR[:min(len(who.AMR), maxAMR-1)], []string{"mfa"})
	}
}

// askClass returns the parameters that request the attempt's authentication classes or MFA from an OAuth
// provider.
func (p *Provider) askClass(a Attempt) []oauth2.AuthCodeOption {
	wanted := p.wantedClasses(a)
	if p.hasContexts() {
		// Request only one context, because the user would have to satisfy the policies of every context
		// requested.
		i := slices.IndexFunc(wanted, entraContext.MatchString)
		if i < 0 {
			return nil
		}
		return []oauth2.AuthCodeOption{
			oauth2.SetAuthURLParam("claims", `{"id_token":{"acrs":{"essential":true,"value":"`+wanted[i]+`"}}}`)}
	}

	classes := strings.Join(wanted, " ")
	// Request generic MFA only if no specific class is wanted, because the provider may satisfy any class in
	// the list.
	if classes == "" && a.MFA {
		classes = p.multiFactorClass()
	}
	if classes == "" {
		return nil
	}
	return []oauth2.AuthCodeOption{oauth2.SetAuthURLParam("acr_values", classes)}
}

// multiFactorClass returns the class that requests MFA from the provider, or "" if none is known. Some
// providers reject classes that they do not recognize.
func (p *Provider) multiFactorClass() string {
	switch p.product {
	case "okta":
		return classOktaTwoFactors
	case "auth0": // https://auth0.com/docs/secure/multi-factor-authentication/step-up-authentication
		return classMultiFactor
	}
	for _, class := range []string{classMultiFactor, classREFEDS} {
		if p.doc != nil && slices.Contains(p.doc.Classes, class) {
			return class
		}
	}
	return ""
}

// classesOf returns the authentication classes in a verified ID token or assertion, up to the number that an
// identity can hold. Requested classes and MFA classes come first, so that others cannot crowd them out.
func (p *Provider) classesOf(c Claims, asked []string) []string {
	claim := c["acr"]
	if p.hasContexts() {
		claim = c["acrs"]
	}
	var list []json.RawMessage
	if json.Unmarshal(claim, &list) != nil {
		list = []json.RawMessage{claim}
	}

	var wanted, others []string
	for _, raw := range list {
		var class string
		switch {
		case json.Unmarshal(raw, &class) != nil, !identity.ValidACR(class):
		case slices.Contains(wanted, class), slices.Contains(others, class):
		case slices.Contains(asked, class), slices.Contains(p.mfaClasses, class):
			wanted = append(wanted, class)
		case len(others) < identity.MaxChoices:
			others = append(others, class)
		}
	}

	all := slices.Concat(wanted, others)
	return all[:min(len(all), identity.MaxChoices)]
}
