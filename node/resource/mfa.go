package resource

import (
	"errors"
	"fmt"
	"slices"
	"strings"

	"github.com/iapmesh/iapmesh/internal/identity"
	"github.com/iapmesh/iapmesh/policy"
)

func (p *IdentityProvider) validateMFAACR() error {
	return errors.Join(checkClasses("mfa_acr", p.MFAACR)...)
}

// checkClasses validates a list of authentication classes that the mesh requests from identity providers.
func checkClasses(field string, classes []string) (errs problems) {
	if len(classes) > identity.MaxChoices {
		errs.at(field, ": too many values (%d; the limit is %d)", len(classes), identity.MaxChoices)
	}
	for _, class := range classes {
		if !identity.ValidACR(class) {
			errs.at(field, " %.80q: must be a single word or URI, such as phr", class)
		}
	}
	return errs
}

// mfaACRWarnings finds mfa_acr values that the provider never sends, or that represent password-only
// authentication.
func mfaACRWarnings(c *Configuration, p *IdentityProvider) []string {
	if len(p.MFAACR) > 0 && !p.CanReauthenticate() {
		return []string{"mfa_acr: it has no effect, because " + p.Name + " does not report how users signed in"}
	}
	if text := c.entraACRWarning([]string{p.Name}, p.MFAACR); text != "" {
		return []string{"mfa_acr: " + text}
	}

	for _, class := range p.MFAACR {
		if strings.HasPrefix(class, "urn:oasis:names:tc:SAML:2.0:ac:classes:Password") {
			return []string{"mfa_acr: " + class + " needs only a password, so sign-ins without MFA may count as MFA"}
		}
	}
	return nil
}

// countsAsMFA reports whether a sign-in would count as MFA if it were repeated with this configuration.
func countsAsMFA(c *Configuration, who identity.Identity) bool {
	p := c.Providers[who.Provider()]
	return who.HasMFA() || p != nil &&
		slices.ContainsFunc(who.ACR, func(class string) bool { return slices.Contains(p.MFAACR, class) })
}

// requirementWarnings warns about a route's callers who can never meet the requirement of a forbid policy.
func requirementWarnings(c *Configuration, r *Route) (warnings []string) {
	if c.Policy == nil { // the Terraform provider reviews single resources without a configuration
		return nil
	}

	for _, req := range c.Policy.Requirements(r.Name) {
		prefix := "the policy " + req.ID + " denies"
		if req.Under != "" {
			prefix += " " + req.Under + " to"
		}

		for _, name := range r.IdentityProviders {
			allowed := len(r.Allow) == 0 || // without allow rules, Cedar policies grant access
				slices.ContainsFunc(r.Allow, func(item policy.Item) bool { return mayMatch(item, name) })

			switch p := c.Providers[name]; {
			case p == nil || p.CanReauthenticate() || !allowed:
			case req.MFA:
				warnings = append(warnings, fmt.Sprintf("%s every user of %s, which does not report whether they "+
					"used MFA", prefix, name))
			case req.ACR:
				warnings = append(warnings, fmt.Sprintf("%s every user of %s, which does not report how they "+
					"signed in", prefix, name))
			}
		}

		if i := slices.IndexFunc(r.Allow, namesService); i >= 0 && req.Under == "" {
			warnings = append(warnings, fmt.Sprintf("%s the Services in allow[%d], because only users have MFA, an "+
				"acr and a device: move the requirement to the rules for users", prefix, i))
		}
	}
	return warnings
}
