package resource

import (
	"fmt"
	"slices"
	"strings"

	"github.com/iapmesh/iapmesh/internal/identity"
	"github.com/iapmesh/iapmesh/internal/text/lazy"
	"github.com/iapmesh/iapmesh/policy"
)

// entraContextID matches valid IDs of Entra ID authentication contexts.
var entraContextID = lazy.MustCompile(`^c[1-9][0-9]?$`)

// entraACRWarnings finds the acr values that a step-up cannot obtain from Entra ID, which has authentication
// contexts instead of classes.
func (c *Configuration) entraACRWarnings() (warnings []RuleWarning) {
	for _, r := range c.Routes {
		if !slices.ContainsFunc(r.IdentityProviders, c.usesAuthContexts) {
			continue
		}

		var inRules []string
		check := func(field string, providers, classes []string) {
			if text := c.entraACRWarning(providers, classes); text != "" {
				warnings = append(warnings, RuleWarning{r.Ref(), field + ": " + text})
			}
		}
		for i, item := range r.Allow {
			check(fmt.Sprintf("allow[%d].acr", i), providersOf(r, item), item.ACR)
			inRules = append(inRules, item.ACR...)
		}

		// It is unknown which provider's users a Cedar policy targets, so check it only if all of the route's
		// providers are Entra ID.
		if !slices.ContainsFunc(r.IdentityProviders, func(name string) bool { return !c.usesAuthContexts(name) }) {
			inCedar := slices.DeleteFunc(slices.Clone(c.Policy.Demands(r.Name).ACR), func(class string) bool {
				return slices.Contains(inRules, class)
			})
			check("acr in a Cedar policy", r.IdentityProviders, inCedar)
		}
	}
	return warnings
}

// entraACRWarning checks one rule's authentication classes against the given providers, and returns a warning
// or "". A rule for several providers may list classes for the other providers, as long as it also lists an
// Entra ID context.
func (c *Configuration) entraACRWarning(providers, classes []string) string {
	entra := slices.DeleteFunc(slices.Clone(providers), func(name string) bool {
		return !c.usesAuthContexts(name)
	})
	others := slices.DeleteFunc(slices.Clone(classes), entraContextID.MatchString)
	if len(entra) == 0 || len(others) == 0 || len(entra) < len(providers) && len(others) < len(classes) {
		return ""
	}

	advice := "use the ID of an authentication context, c1 to c99"
	if lower := strings.ToLower(others[0]); entraContextID.MatchString(lower) {
		advice = fmt.Sprintf("the value is case-sensitive: did you mean %q?", lower)
	}
	return fmt.Sprintf("%.80q matches no user of %s, because it cannot be requested from "+
		"Entra ID: %s", others[0],
		strings.Join(entra, " or "), advice)
}

func (c *Configuration) usesAuthContexts(provider string) bool {
	p := c.Providers[provider]
	return p != nil && !p.UsesSAML() && identity.UsesAuthContexts(p.Product(), p.OIDC.Issuer)
}

// providersOf returns the identity providers of a route whose users a rule can match.
func providersOf(r *Route, item policy.Item) []string {
	return slices.DeleteFunc(slices.Clone(r.IdentityProviders), func(name string) bool {
		return !mayMatch(item, name)
	})
}
