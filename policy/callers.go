package policy

import (
	"cmp"
	"slices"
	"strconv"
	"strings"

	"github.com/iapmesh/iapmesh/internal/identity"
)

// Invented callers have these in place of what no rule names.
const (
	anySubject = "?"
	anyAddress = "anybody@example.invalid"
)

// Named returns an identity for each group, user, e-mail address and domain that the policies of a route
// name, which has nothing but that. For a domain, the address is anybody@DOMAIN.
func (s *Set) Named(route string) []identity.Identity {
	rt := s.routes[route]
	if rt == nil {
		return nil
	}
	return namedBy(rt.rules())
}

func namedBy(rules []*rule) (out []identity.Identity) {
	groups := map[string]bool{}
	for _, r := range rules {
		groupsIn(r.tree, groups)
		for _, id := range r.who.ids() {
			if id.Type == typeUser {
				out = append(out, identity.Identity{Subject: string(id.ID)})
			}
		}

		for _, c := range r.tree.Conditions {
			texts, n := literals(c), clauseNeeds(c)
			if r.listsEmails(c) {
				texts = r.emails.written
			}
			for _, text := range texts {
				switch {
				case n&needEmail != 0 && cleanEmail(text) != "":
					out = append(out, identity.Identity{Email: text})
				case n&needDomain != 0 && cleanDomain(text) != "":
					out = append(out, identity.Identity{Email: "anybody@" + text})
				}
			}
		}
	}

	for _, group := range sortedKeys(groups) {
		out = append(out, identity.Identity{Groups: []string{group}})
	}
	return out
}

// usersLike returns users of a route who have what named has, and otherwise only what they need to use it.
func (at *site) usersLike(named identity.Identity) (users []identity.Identity) {
	providers := at.Providers
	if at.anyProvider {
		providers = []string{cmp.Or(named.Provider(), unnamed)}
		if len(named.Groups) > 0 {
			providers[0] = identity.ProviderOf(named.Groups)
		}
	}

	for _, provider := range providers {
		who := named
		who.Subject, who.Email = cmp.Or(who.Subject, provider+"/"+anySubject), cmp.Or(who.Email, anyAddress)
		who = who.AsMember()

		switch {
		case who.Provider() != provider || provider == identity.ServiceProvider || who.Validate() != nil:
		case at.Users == nil:
			users = append(users, who)
		default:
			users = append(users, at.Users(who)...)
		}
	}
	return users
}

// callersOf returns one caller of each kind that the rules of a route tell apart, as far as a permit may apply
// to them. The zero identity is the anonymous caller. If a kind may be missing, unproven says why.
//
// In the short form, a rule asks for one thing, and having more never avoids a deny. So each caller has one
// thing that a permit names. Conditions in Cedar can ask for any combination.
func (s *Set) callersOf(at *site) (callers []identity.Identity, unproven string) {
	var permits []*rule
	var terms []*term
	for _, r := range at.rules() {
		if !r.forbid {
			permits = append(permits, r)
		}
		if r.testsCaller() {
			terms = slices.AppendSeq(terms, formulaOf(r).terms())
		}
	}

	c := (&search{set: s, at: at, complete: true}).cluesFor(readsCaller, terms)
	var groups, subjects []string
	for _, id := range c.entities {
		switch id.Type {
		case typeGroup:
			groups = append(groups, string(id.ID))
		case typeUser:
			subjects = append(subjects, string(id.ID))
		}
	}
	if groups = sorted(groups); len(groups) > maxSubsets {
		unproven = tooManyCombinations
	}

	callers = []identity.Identity{{}}
	for _, name := range sortedKeys(s.services) {
		callers = append(callers, s.services[name])
	}

	seen, built := map[string]bool{}, 0
	add := func(who identity.Identity) {
		built++
		key := s.SameAccess(at.name(), &who) + at.ownNameKey(s, &who) + strconv.FormatBool(who.Email == "")
		if !seen[key] {
			seen[key], callers = true, append(callers, who)
		}
	}
	for _, named := range append([]identity.Identity{{}}, namedBy(permits)...) {
		for _, variation := range variationsOf(named, sorted(subjects), groups, c) {
			if built > maxCallers {
				return callers, tooManyCombinations
			}
			for _, who := range at.usersLike(variation) {
				add(who)
				if who.Email == anyAddress && len(terms) > 0 {
					who.Email = ""
					add(who)
				}
			}
		}
	}
	return callers, unproven
}

// maxCallers bounds the identities that callersOf builds.
const maxCallers = 100_000

// testsCaller reports whether the rule has a condition in Cedar that reads the caller.
func (r *rule) testsCaller() bool {
	return !r.short && (r.needs&readsCaller != 0 || r.who.anyOf == nil &&
		slices.ContainsFunc(r.tree.Conditions, readsPrincipal))
}

// ownNameKey is equal for users whose personal accounts get the same answers.
func (at *site) ownNameKey(s *Set, who *identity.Identity) string {
	name := at.ownName(who)
	if name != "" && !s.ReadsRealNames(at.name()) {
		return OwnAccount
	}
	return name
}

// variationsOf combines an identity with the subjects, groups and addresses that Cedar conditions name.
func variationsOf(named identity.Identity, subjects, groups []string, c clues) (out []identity.Identity) {
	emails := []string{named.Email}
	if named.Email == "" && len(c.texts)+len(c.patterns) > 0 {
		emails = c.emails()
	}
	if named.Subject != "" {
		subjects = nil
	}

	for _, subject := range append([]string{named.Subject}, subjects...) {
		for _, more := range subsets(groups, true) {
			for _, email := range emails {
				out = append(out, identity.Identity{Subject: subject, Email: email,
					Groups: sorted(slices.Concat(named.Groups, more))})
			}
		}
	}
	return out
}

// describeCaller names a caller in a message.
func describeCaller(who *identity.Identity) string {
	if who.Subject == "" {
		return "nobody"
	}
	if who.Subject != who.Provider()+"/"+anySubject {
		return who.Subject
	}

	var parts []string
	if groups := slices.Concat(who.Groups, who.Temporary); len(groups) > 0 {
		parts = append(parts, "in "+strings.Join(groups, " and "))
	}
	switch domain, anybody := strings.CutPrefix(who.Email, "anybody@"); {
	case who.Email == anyAddress:
	case who.Email == "":
		parts = append(parts, "without an e-mail address")
	case anybody:
		parts = append(parts, "at "+domain)
	default:
		parts = append(parts, "with the address "+who.Email)
	}

	if len(parts) == 0 {
		return "any user of " + who.Provider()
	}
	return "a user " + strings.Join(parts, " ")
}
