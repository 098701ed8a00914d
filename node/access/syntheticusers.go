package access

import (
	"cmp"
	"slices"
	"strings"

	"github.com/iapmesh/iapmesh/internal/identity"
	"github.com/iapmesh/iapmesh/policy"
)

// maxCombined limits the number of synthetic users with two attributes that are generated for one route.
const maxCombined = 500

// invented returns a synthetic user for each kind of user that the routes' policies distinguish. The
// anonymous user comes first. For each identity provider, the result then has a user with no other
// attributes, the users that policies name, and pairwise combinations of those users. Combinations are needed
// because a deny rule only affects a user whom another policy allows.
func (c *comparison) invented(route string, routes []string) []*person {
	var providers []string
	named := policy.NamedInChange(routes, c.before.config.Policy, c.after.config.Policy)
	interacting, denies := map[string]bool{}, false
	for _, a := range c.both() {
		for _, name := range routes {
			r := a.config.Route(name)
			if r == nil {
				continue
			}

			providers = append(providers, r.IdentityProviders...)
			for _, group := range a.config.Policy.Interacting(name) {
				interacting[group] = true
			}
			denies = denies || len(r.Deny) > 0 ||
				len(a.config.Policy.Texts(name, true, func(string) bool { return true })) > 0
		}
	}

	out, combined := []*person{c.known("")}, 0
	for _, provider := range sorted(providers) {
		anyUser := &person{name: "anybody who signs in with " + provider, invented: true,
			Identity: identity.Identity{Subject: provider + "/?"}}
		out, c.broad[anyUser.name] = append(out, anyUser), true
		singles := c.namedPeople(provider, named)
		out = append(out, singles...)

		kinds := c.kindsOf(routes, singles, denies)
		for i, first := range kinds {
			if c.unproven[route] != "" && combined == maxCombined {
				break
			}
			for _, second := range kinds[i+1:] {
				pair := combine(first, second, interacting)
				switch {
				case pair == nil:
				case combined == maxCombined:
					c.notProven(route, "its rules list too many groups and users to test every pair")
				default:
					out, combined = append(out, pair), combined+1
				}
			}
		}
	}
	return append(out, c.cedarPeople(route, routes)...)
}

// cedarPeople returns synthetic users that exercise the Cedar conditions on the caller, simplest first.
func (c *comparison) cedarPeople(route string, routes []string) (out []*person) {
	users, why := policy.Callers(routes, c.before.config.Policy, c.after.config.Policy)
	if why != "" {
		c.notProven(route, why)
	}

	for name, who := range users {
		if !c.isKnown(&who) {
			out = append(out, &person{Identity: who, name: name, invented: true, example: true})
		}
	}
	slices.SortFunc(out, func(a, b *person) int {
		return cmp.Or(len(a.name)-len(b.name), cmp.Compare(a.name, b.name))
	})
	return out
}

// namedPeople returns a synthetic user of the provider for each identity that the policies name.
func (c *comparison) namedPeople(provider string, named []identity.Identity) (out []*person) {
	seen := map[string]bool{}
	for _, who := range named {
		prefix, trait := "", cmp.Or(who.Subject, who.Email)
		if local, domain, _ := strings.Cut(trait, "@"); local == "anybody" {
			prefix, trait = "anybody ", "at "+domain
			c.broad[prefix+trait] = true
		}
		if len(who.Groups) > 0 {
			prefix, trait = "anybody ", "in "+who.Groups[0]
		}
		name := prefix + trait
		who.Subject = cmp.Or(who.Subject, provider+"/?")

		if !seen[name] && who.Provider() == provider && !c.isKnown(&who) &&
			(len(who.Groups) == 0 || c.canBeIn(provider, who.Groups[0])) && who.AsMember().Validate() == nil {
			seen[name] = true
			if who.Email != "" && len(c.users.withAddress(who.Email)) > 0 { // a known user of another provider
				name = "any " + provider + " account with the address " + name
			}
			out = append(out, &person{Identity: who, name: name, trait: trait, invented: true})
		}
	}
	return out
}

// isKnown reports whether a known user has the subject of who, or its email address at the same provider.
// Such a user is evaluated with their real groups, so a synthetic user must not stand in for them.
func (c *comparison) isKnown(who *identity.Identity) bool {
	atProvider := func(subject string) bool { return strings.HasPrefix(subject, who.Provider()+"/") }
	return c.known(who.Subject) != nil ||
		who.Email != "" && slices.ContainsFunc(c.users.withAddress(who.Email), atProvider)
}

// kindsOf selects the synthetic users that are worth combining in pairs. It keeps every user who is in a
// group. If there are deny rules, it also keeps one user from each class (see classOf) of the remaining
// users.
func (c *comparison) kindsOf(routes []string, people []*person, denies bool) []*person {
	seen := map[string]bool{}
	return slices.DeleteFunc(slices.Clone(people), func(who *person) bool {
		if len(who.Groups) > 0 || !denies {
			return len(who.Groups) == 0
		}

		class := c.classOf(routes, who)
		repeated := seen[class]
		seen[class] = true
		return repeated
	})
}

// combine returns a synthetic user with the attributes of both a and b. It returns nil if no user can have
// both, or if a and b represent groups that cannot affect each other.
func combine(a, b *person, interacting map[string]bool) *person {
	if len(a.Groups) == 0 {
		a, b = b, a
	}
	both := &person{Identity: a.Identity, invented: true, combines: []*person{a, b}}

	switch {
	case len(b.Groups) > 0 && (interacting[a.Groups[0]] || interacting[b.Groups[0]]):
		both.name, both.combines = a.name+" and "+b.Groups[0], nil
		both.Groups = sorted(slices.Concat(a.Groups, b.Groups))
	case len(b.Groups) > 0, len(a.Groups) == 0 && (a.Email == "") == (b.Email == ""):
		return nil
	default:
		both.name, both.Email = b.name+" (if "+a.trait+")", cmp.Or(a.Email, b.Email)
		if b.Email == "" {
			both.Subject = b.Subject
		}
	}
	return both
}

// isGeneral reports whether a synthetic user has neither a specific account nor an email address.
func (p *person) isGeneral() bool {
	return p.Subject == "" || p.Subject == p.Provider()+"/?" && p.Email == ""
}

// isCovered reports whether a finding for a synthetic user is already reported for a more general user that
// includes them.
func (p *person) isCovered(f finding, listed map[*person][]finding) bool {
	for other, findings := range listed {
		includes := other.Subject == "" || other.Subject == p.Provider()+"/?" &&
			!slices.ContainsFunc(other.Groups, func(g string) bool { return !slices.Contains(p.Groups, g) })
		if includes && slices.ContainsFunc(findings, func(o finding) bool {
			return o.change == f.change || len(p.Groups) > 1 && o.direction == f.direction
		}) {
			return true
		}
	}
	return false
}
