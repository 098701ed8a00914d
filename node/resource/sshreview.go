package resource

import (
	"fmt"
	"maps"
	"slices"
	"strings"

	"github.com/iapmesh/iapmesh/internal/identity"
	"github.com/iapmesh/iapmesh/internal/text/names"
	"github.com/iapmesh/iapmesh/internal/text/phrase"
	"github.com/iapmesh/iapmesh/internal/text/spelling"
	"github.com/iapmesh/iapmesh/policy"
)

// reviewSSH returns the warnings about fleets and personal accounts that depend on the change or on the known
// users. The status does not show these warnings.
func (c *Configuration) reviewSSH(ch Change) (warnings []RuleWarning) {
	// Cache the results, because many routes share the same personal_accounts and there may be many users.
	bySource := map[[3]string]string{}

	for _, r := range c.Routes {
		if ch.Changed(r.Ref()) {
			warnings = append(warnings, r.uncheckedServers(ch.Before)...)
		}

		own := r.personalAccounts()
		if own == nil || c.holdsAddress(own) {
			continue
		}
		source := [3]string{own.Provider, own.Domain, own.Claim}
		text, seen := bySource[source]
		if !seen {
			text = own.warnByUsers(ch.Known)
			bySource[source] = text
		}
		if text == "" && ch.Changed(r.Ref()) {
			text = c.domainTypo(r, ch.Known)
		}
		if text != "" {
			warnings = append(warnings, RuleWarning{r.Ref(), text})
		}
	}
	return warnings
}

// uncheckedServers warns about server names that a change adds to the deny rules of a fleet with a template.
// Such a fleet has no list of servers, so a misspelled name cannot be detected. The warning is given only
// once, when the name is added. The before argument may be nil.
func (r *Route) uncheckedServers(before *Configuration) (warnings []RuleWarning) {
	if !r.IsFleet() || r.ListsServers() {
		return nil
	}

	// A name that also appears in an allow rule was spelled the same way twice, so it is probably correct.
	accepted := append(serversIn(r.Allow), AnyServer)
	if before != nil && before.Route(r.Name) != nil {
		accepted = append(accepted, serversIn(before.Route(r.Name).Deny)...)
	}
	slices.Sort(accepted)

	for i, item := range r.Deny {
		added := slices.DeleteFunc(slices.Clone(item.Servers), func(name string) bool {
			_, found := slices.BinarySearch(accepted, name)
			return found
		})
		if len(added) == 0 || len(warnings) == maxSlips {
			continue
		}
		warnings = append(warnings, RuleWarning{r.Ref(), fmt.Sprintf("deny[%d].servers: cannot check %s, "+
			"because the route has a template and no list of servers. A misspelled name leaves the server "+
			"accessible: compare it with what users type, or list the permitted servers in allow instead", i,
			phrase.Clip(strings.Join(added, ", "), 200))})
	}
	return warnings
}

func serversIn(items []policy.Item) (servers []string) {
	for _, item := range items {
		servers = append(servers, item.Servers...)
	}
	return servers
}

// addressClaimWarnings finds personal_accounts whose claim is an email address, which is never a valid
// account name.
func (c *Configuration) addressClaimWarnings() (warnings []RuleWarning) {
	for _, r := range c.Routes {
		if own := r.personalAccounts(); own != nil && c.holdsAddress(own) {
			warnings = append(warnings, RuleWarning{r.Ref(), fmt.Sprintf("ssh.personal_accounts.claim: %.80q holds "+
				"an email address, and an account name cannot contain @, so nobody has a personal account. To use the "+
				"part before the @, set domain instead of claim", own.Claim)})
		}
	}
	return warnings
}

// holdsAddress reports whether the claim is known to have the form NAME@DOMAIN.
func (c *Configuration) holdsAddress(own *PersonalAccounts) bool {
	if own.Claim == "" {
		return false
	}

	// SAML attributes are often URIs that end with the attribute's name.
	name := strings.ToLower(own.Claim[strings.LastIndex(own.Claim, "/")+1:])
	if slices.Contains([]string{"email", "mail", "emailaddress", "upn", "userprincipalname"}, name) {
		return true
	}

	p := c.Providers[own.Provider]
	return p != nil && (own.Claim == p.OIDC.EmailClaim || own.Claim == p.SAML.EmailAttribute)
}

// warnByUsers returns a warning if some known users have a value for the domain or claim, but none of those
// values yields an account name.
func (p *PersonalAccounts) warnByUsers(users []identity.Identity) string {
	seen := map[string]bool{} // domains, or values of the claim
	for i := range users {
		who := &users[i]
		if who.Provider() != p.Provider {
			continue
		}

		value := who.Claims[p.Claim] // missing in sign-ins from before the route was applied
		if p.Claim == "" {
			value = domainOf(who.Email)
		}
		switch {
		case value == "":
		case value == p.Domain, p.Claim != "" && personalName.MatchString(value):
			return ""
		default:
			seen[value] = true
		}
	}

	values := slices.Sorted(maps.Keys(seen))
	switch {
	case len(values) == 0:
		return ""
	case p.Claim != "":
		return fmt.Sprintf("ssh.personal_accounts.claim: %.80q is not a valid account name for any known user "+
			"of %s: one user has %+.64q", p.Claim, p.Provider, values[0])
	}
	return fmt.Sprintf("ssh.personal_accounts.domain: no known user of %s has a verified address at %q%s",
		p.Provider, p.Domain, names.Suggest(p.Domain, values))
}

// domainTypo returns a warning if the domain of personal_accounts is one typo away from a domain of the
// mesh's own hosts. The check needs no known users, so it also works in a new mesh.
func (c *Configuration) domainTypo(r *Route, users []identity.Identity) string {
	domain := r.personalAccounts().Domain
	if domain == "" {
		return ""
	}

	hosts := slices.Clone(r.Hosts)
	if c.Settings != nil {
		hosts = append(hosts, c.Settings.SignInHost)
	}
	written := spelling.NewKnown()
	for _, host := range hosts {
		for ; strings.Contains(host, "."); _, host, _ = strings.Cut(host, ".") {
			written.Add(spelling.Domain, strings.TrimPrefix(host, "*."))
		}
	}

	typo := spelling.Name{Kind: spelling.Domain, Text: domain}.Typo(written)
	atDomain := func(who identity.Identity) bool { return domainOf(who.Email) == domain }
	if typo == "" || slices.ContainsFunc(users, atDomain) {
		return ""
	}
	return "ssh.personal_accounts.domain: " + typo
}

func domainOf(email string) string {
	_, domain, _ := strings.Cut(email, "@")
	return spelling.Lower(domain)
}
