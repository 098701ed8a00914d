package resource

import (
	"fmt"
	"slices"
	"strings"

	"github.com/iapmesh/iapmesh/internal/identity"
	"github.com/iapmesh/iapmesh/internal/text/spelling"
	"github.com/iapmesh/iapmesh/policy"
)

// This file finds allow rules that admit no user. Apply, status and doctor use the same wording for them, so
// that doctor can remove duplicates.

// maxMisspelt is the maximum number of groups in a route that Misspelt examines. A route with more groups is
// unlikely to have misspelled all of them.
const maxMisspelt = 5

func ofService(name string) bool { return strings.HasPrefix(name, identity.ServiceProvider+"/") }

// namesUser reports whether a rule refers to users, who must sign in.
func namesUser(it policy.Item) bool {
	ofUser := func(name string) bool { return !ofService(name) }
	return len(it.Emails)+len(it.Domains) > 0 || slices.ContainsFunc(it.Groups, ofUser) ||
		slices.ContainsFunc(it.Users, ofUser)
}

// isPublic reports whether the route admits every request without a sign-in.
func (r *Route) isPublic() bool {
	return slices.ContainsFunc(r.Allow, func(it policy.Item) bool {
		return it.Anyone && it.Until.IsZero() && len(it.ACR)+len(it.Devices) == 0 &&
			len(it.Methods)+len(it.Paths)+len(it.IPs)+len(it.Hours)+len(it.Tools)+len(it.Accounts)+len(it.Servers) == 0
	})
}

// missingProvider returns a warning if an allow rule is for users who cannot sign in, and "" otherwise. If
// definite is false, the rule may be meant for Services.
func (c *Configuration) missingProvider(r *Route) (text string, definite bool) {
	if len(r.IdentityProviders) > 0 {
		return "", false
	}
	i := slices.IndexFunc(r.Allow, func(it policy.Item) bool {
		return namesUser(it) || it.Authenticated && len(c.Services) == 0
	})
	if i >= 0 {
		return fmt.Sprintf("allow[%d] is for users who sign in, but the route has no identity_providers", i), true
	}
	i = slices.IndexFunc(r.Allow, func(it policy.Item) bool { return it.Authenticated })
	if i < 0 || len(c.Providers) == 0 || r.isPublic() {
		return "", false
	}
	return fmt.Sprintf("allow[%d] admits every Service and no user, because the route has no "+
		"identity_providers: add them, or list the Services instead of using authenticated", i), false
}

// MissingProviders lists the routes whose users are refused because the route has no identity_providers.
func (c *Configuration) MissingProviders() (out []RuleWarning) {
	for _, r := range c.Routes {
		if text, definite := c.missingProvider(r); definite && !r.isPublic() {
			out = append(out, RuleWarning{Ref{Kind: "Route", Name: r.Name}, text})
		}
	}
	return out
}

// onlyServices warns about routes that only Services can use, and that may be missing identity_providers by
// mistake.
func (c *Configuration) onlyServices() (out []RuleWarning) {
	for _, r := range c.Routes {
		if text, definite := c.missingProvider(r); text != "" && !definite {
			out = append(out, RuleWarning{Ref{Kind: "Route", Name: r.Name}, text})
		}
	}
	return out
}

// Misspelt returns warnings for routes that admit users only through groups that no known user has, each of
// which looks like a typo of a known group. The groups argument holds the groups of users who have signed in.
// Misspelt analyzes every route, so callers should cache the result.
func (c *Configuration) Misspelt(groups map[string]bool) (out []RuleWarning) {
	var known *spelling.Known // built lazily: it is expensive, and most meshes never need it
	for _, r := range c.Routes {
		named := c.admittedGroups(r)
		if len(named) == 0 || slices.ContainsFunc(named, func(m mention) bool { return groups[m.Text] }) {
			continue
		}
		if known == nil {
			known = spelling.KnownGroups(groups, c.AnyCase()...)
		}

		var warnings []string
		for _, m := range named {
			if warning := m.Slip(known); warning != "" {
				warnings = append(warnings, m.field+": "+warning)
			}
		}
		if len(warnings) == len(named) && len(c.Policy.Texts(r.Name, false,
			func(string) bool { return true })) == 0 {
			out = append(out, RuleWarning{Ref{Kind: "Route", Name: r.Name}, strings.Join(warnings, "; ")})
		}
	}
	return out
}

// admittedGroups returns the groups through which the allow rules admit users. It returns nil if the rules
// also admit users in another way, or list more than maxMisspelt groups.
func (c *Configuration) admittedGroups(r *Route) (named []mention) {
	if len(r.IdentityProviders) == 0 || r.isPublic() {
		return nil
	}

	for i, it := range r.Allow {
		if it.Authenticated || len(it.Groups) == 0 && namesUser(it) {
			return nil
		}
		for _, g := range it.Groups {
			switch {
			case ofService(g):
			case c.IsTemporary(g) || len(named) == maxMisspelt:
				return nil
			default:
				named = append(named, mention{spelling.Name{Kind: spelling.Group, Text: g}, fmt.Sprintf("allow[%d]", i)})
			}
		}
	}
	return named
}
