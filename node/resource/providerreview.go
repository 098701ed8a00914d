package resource

import (
	"fmt"
	"slices"
	"strings"

	"github.com/iapmesh/iapmesh/internal/identity"
	"github.com/iapmesh/iapmesh/internal/text/spelling"
	"github.com/iapmesh/iapmesh/policy"
)

// providerWarnings warns about settings of a resource that cannot work with the configured identity
// providers.
func (c *Configuration) providerWarnings(spec Spec, named []mention, groupless []string) (warnings []string) {
	switch s := spec.(type) {
	case *IdentityProvider:
		if p := c.Providers[s.Name]; p != nil {
			warnings = append(p.ineffectiveSettings(), mfaACRWarnings(c, p)...)
		}
	case *TemporaryGroup:
		for _, group := range s.Approvers {
			name, _, _ := strings.Cut(group, "/")
			if p := c.Providers[name]; p != nil && s.ApproverMFA != 0 && !p.CanReauthenticate() {
				warnings = append(warnings, fmt.Sprintf("approver_mfa: nobody in %s can approve, because %s does not "+
					"report whether they used MFA", group, name))
			}
		}
	case *Route:
		if text, _ := c.missingProvider(s); text != "" {
			warnings = append(warnings, text)
		}
		for i, item := range s.Allow {
			for _, name := range s.IdentityProviders {
				p := c.Providers[name]
				if p == nil || !mayMatch(item, name) || p.CanReauthenticate() {
					continue
				}
				if item.MFA != 0 {
					warnings = append(warnings, fmt.Sprintf("allow[%d].mfa: it matches no user of %s, which does not "+
						"report whether they used MFA", i, name))
				}
				if len(item.ACR) > 0 {
					warnings = append(warnings, fmt.Sprintf("allow[%d].acr: it matches no user of %s, which does not "+
						"report how they signed in", i, name))
				}
			}
			if len(item.ACR)+len(item.Devices) > 0 && namesService(item) {
				warnings = append(warnings, fmt.Sprintf("allow[%d]: it matches no Service, because only users have an "+
					"acr and a device: use a separate rule for Services", i))
			}
		}
		warnings = append(warnings, requirementWarnings(c, s)...)
	}

	for _, m := range named {
		if m.Kind == spelling.Group && slices.Contains(groupless, m.provider()) {
			effect := "the rule denies all Google users: list the users in emails"
			if _, isRole := spec.(*Settings); isRole {
				effect = "the entry matches nobody: write each person as email:" + m.provider() + "/ADDRESS"
			}
			warnings = append(warnings,
				fmt.Sprintf("%s: %s: Google sends no groups, so %s", m.field, m.Name, effect))
		}
		if text := misnamedGroup(c, m); text != "" {
			warnings = append(warnings, text)
		}
	}
	return warnings
}

func namesService(item policy.Item) bool {
	return len(item.Services) > 0 || slices.ContainsFunc(item.Groups, ofService)
}

// groupless lists the identity providers that send no groups.
func (c *Configuration) groupless() (names []string) {
	for name, p := range c.Providers {
		if p.Product() == Google && p.OIDC.GroupsClaim == "" {
			names = append(names, name)
		}
	}
	return names
}

// mayMatch reports whether a rule can match users of a provider.
func mayMatch(item policy.Item, provider string) bool {
	named := slices.Concat(item.Groups, item.Users)
	return len(named) == 0 ||
		slices.ContainsFunc(named, func(name string) bool {
			return strings.HasPrefix(name, provider+"/") || strings.HasPrefix(name, identity.TemporaryPrefix)
		})
}

func (p *IdentityProvider) ineffectiveSettings() (warnings []string) {
	o := &p.OIDC
	missingScope := func(scopes ...string) bool {
		return len(o.Scopes) > 0 && !slices.ContainsFunc(o.Scopes, func(have string) bool {
			return slices.Contains(scopes, have[strings.LastIndex(have, "/")+1:]) // some scopes are written as URLs
		})
	}
	warn := func(cond bool, text string) {
		if cond {
			warnings = append(warnings, text)
		}
	}

	switch p.Product() {
	case GitHub:
		warn(o.GroupsClaim+o.EmailClaim+o.MicrosoftGraph+o.AccessType != "",
			"oidc: GitHub ignores groups_claim, email_claim, microsoft_graph and access_type")
		warn(missingScope("read:org", "write:org", "admin:org"),
			"oidc.scopes: without read:org, GitHub may not list all organizations and teams of a user")
		warn(missingScope("user:email", "user"), "oidc.scopes: without user:email, users have no email address")
	case Google:
		warn(slices.Contains(o.Scopes, "offline_access"),
			"oidc.scopes: Google rejects offline_access: remove it, and set oidc.access_type: offline")
	case Authelia:
		warn(missingScope("groups") && o.GroupsClaim == "", "oidc.scopes: without groups, Authelia sends no groups")
	case Dex:
		warn(missingScope("groups") && o.GroupsClaim == "", "oidc.scopes: without groups, Dex sends no groups")
	}

	warn(o.MicrosoftGraph != "" && p.Preset != GitHub && missingScope("User.Read", "user.read", ".default"),
		"oidc.scopes: without User.Read, groups cannot be looked up for users in more than 200 groups")
	warn(o.AccessType == AccessOnline && slices.Contains(o.Scopes, "offline_access"),
		"oidc.access_type: online has no effect while oidc.scopes has offline_access")
	return warnings
}
