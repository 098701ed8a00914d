package policy

import (
	"cmp"
	"fmt"
	"slices"
	"strconv"
	"strings"

	"github.com/cedar-policy/cedar-go/types"

	"github.com/iapmesh/iapmesh/internal/identity"
)

// Synthetic callers use these placeholders for a subject or address that no rule names.
const (
	anySubject = "?"
	anyAddress = "anybody@example.invalid"
)

// Named returns one minimal identity for each group, user, email address and domain that a route's policies
// name. Each identity has only that one attribute. For a domain, the address is anybody@DOMAIN.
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

// usersLike returns synthetic users that have the attributes of named, plus only what they need to use the
// route. ownNames are the personal accounts that they may have.
func (at *site) usersLike(named identity.Identity, ownNames ...string) (users []identity.Identity) {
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
			users = append(users, at.Users(who, append([]string{"anybody"}, ownNames...))...)
		}
	}
	return users
}

// callerSearch generates one synthetic user for each class of users that the rules of some routes
// distinguish. It covers only users to whom a permit may apply.
//
// A short-form rule tests one attribute, and having more attributes never avoids a deny. Each user therefore
// gets one attribute that a permit names. Cedar conditions can test any combination.
type callerSearch struct {
	routes    []*search
	account   *rule // an invariant's rule, which may name personal accounts; may be nil
	realNames bool  // also vary the callers of forbids that name personal accounts
	// varied, if not nil, holds the only rules whose conditions on the caller are varied.
	varied map[*rule]bool

	users    []identity.Identity
	seen     map[string]bool
	built    int
	unproven string // why a class of users may be missing
}

func (s *Set) searchAt(route string) *search {
	return &search{set: s, at: s.cachedSite(route), complete: true}
}

func (cs *callerSearch) run() {
	var permits []*rule
	var terms []*term
	var accountTests []*nameTests
	testsCaller := false
	for _, x := range cs.routes {
		for _, r := range x.at.rules() {
			if !r.forbid {
				permits = append(permits, r)
			}
			// A diff must also try the members of a group for which some personal accounts are denied.
			if r.testsCaller() || cs.realNames && r.readsRealName() {
				testsCaller = true
				if cs.varied == nil || cs.varied[r] {
					terms = slices.AppendSeq(terms, formulaOf(r).terms())
				}
			}
			if r.readsRealName() {
				accountTests = append(accountTests, &r.accounts)
			}
		}
	}

	if cs.account != nil {
		accountTests = append(accountTests, &cs.account.accounts)
	}
	ownNames := distinct(sorted(serverLabels(accountTests)), accountTests)

	c := cs.routes[0].cluesFor(readsCaller, terms)
	cs.seen = map[string]bool{}
	if len(entityNames(c, typeGroup)) > maxSubsets {
		cs.unproven = tooManyCombinations
	}

	for _, named := range append([]identity.Identity{{}}, namedBy(permits)...) {
		for _, variation := range variationsOf(named, c) {
			if cs.built > maxCallers {
				cs.unproven = tooManyCombinations
				return
			}
			for _, x := range cs.routes {
				cs.add(x.at.usersLike(variation, ownNames...), testsCaller)
			}
		}
	}
}

// add keeps the users that belong to a new class. If withoutAddress is true, it also tries each user without
// an email address.
func (cs *callerSearch) add(users []identity.Identity, withoutAddress bool) {
	for _, who := range users {
		cs.built++
		key := strconv.FormatBool(who.Email == "")
		for _, x := range cs.routes {
			key += x.set.SameAccess(x.at.name(), &who) + cs.ownNameKey(x, &who)
		}
		if !cs.seen[key] {
			cs.seen[key], cs.users = true, append(cs.users, who)
		}

		if who.Email == anyAddress && withoutAddress {
			who.Email = ""
			cs.add([]identity.Identity{who}, false)
		}
	}
}

// ownNameKey returns a key that is equal for users whose personal accounts get the same decisions.
func (cs *callerSearch) ownNameKey(x *search, who *identity.Identity) string {
	name := x.at.ownName(who)
	if name == "" || x.set.ReadsRealNames(x.at.name()) {
		return name
	}
	return strconv.FormatBool(cs.account != nil && cs.account.accounts.excludes(name))
}

// Callers generates synthetic users for comparing routes before and after a change. They cover the cases that
// [Set.Named] misses: Cedar conditions on the caller, such as membership in three groups, and changed forbids
// that name personal accounts. The map keys describe the users. If a changed condition may apply to users
// that the result does not represent, notProven explains why.
func Callers(routes []string, before, after *Set) (users map[string]identity.Identity, notProven string) {
	var cs callerSearch
	var testing, denying [2][]*rule
	for i, s := range []*Set{before, after} {
		for _, name := range routes {
			if s.routes[name] == nil {
				continue
			}

			cs.routes = append(cs.routes, s.searchAt(name))
			for r := range s.routes[name].each() {
				if r.testsCaller() {
					testing[i] = append(testing[i], r)
				}
				if r.readsRealName() && slices.Contains(s.cachedSite(name).Accounts, OwnAccount) {
					denying[i] = append(denying[i], r)
				}
			}
		}
	}

	cs.realNames = len(changedRules(denying)) > 0
	if len(testing[0])+len(testing[1]) == 0 && !cs.realNames {
		return nil, ""
	}

	cs.varied = map[*rule]bool{}
	for _, r := range revealing(routes, before, after) {
		cs.varied[r] = true
	}
	cs.run()
	users = map[string]identity.Identity{}
	for _, who := range cs.users {
		users[describeCaller(&who)] = who
	}

	for _, r := range changedRules(testing) {
		notProven = cmp.Or(notProven, r.inexactForCallers())
	}
	return users, cmp.Or(notProven, cs.unproven)
}

// changedRules returns the rules that appear in only one of the two lists.
func changedRules(lists [2][]*rule) (out []*rule) {
	for i, rules := range lists {
		for _, r := range rules {
			if !slices.ContainsFunc(lists[1-i], r.equals) {
				out = append(out, r)
			}
		}
	}
	return out
}

// inexactForCallers explains why synthetic users may not cover every case of the rule's conditions on the
// caller. It returns "" if they do.
func (r *rule) inexactForCallers() string {
	for t := range formulaOf(r).terms() {
		if t.reads&readsCaller != 0 && (t.attribute == "" || len(t.patterns) > 0) {
			return (&candidate{rule: r, inexact: t}).whyInexact()
		}
	}
	return ""
}

// maxCallers limits the number of identities that a callerSearch builds.
const maxCallers = 100_000

// testsCaller reports whether the rule is written in Cedar and has a condition that depends on the caller.
func (r *rule) testsCaller() bool {
	return !r.short && (r.needs&readsCaller != 0 || r.who.anyOf == nil &&
		slices.ContainsFunc(r.tree.Conditions, readsPrincipal))
}

// entityNames returns the sorted names of the entities in c that have the given type.
func entityNames(c clues, of types.EntityType) (names []string) {
	for _, id := range c.entities {
		if id.Type == of {
			names = append(names, string(id.ID))
		}
	}
	return sorted(names)
}

// variationsOf returns variants of an identity that combine it with the subjects, groups and email addresses
// that Cedar conditions mention.
func variationsOf(named identity.Identity, c clues) (out []identity.Identity) {
	subjects, groups := entityNames(c, typeUser), entityNames(c, typeGroup)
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

// describeCaller describes a caller for use in a message.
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
	switch domain, wholeDomain := strings.CutPrefix(who.Email, "anybody@"); {
	case who.Email == anyAddress:
	case who.Email == "":
		parts = append(parts, "without an email address")
	case wholeDomain:
		parts = append(parts, "at "+domain)
	default:
		parts = append(parts, "with the address "+who.Email)
	}

	for _, claim := range sortedKeys(who.Claims) {
		parts = append(parts, fmt.Sprintf("whose %s is %s", claim, who.Claims[claim]))
	}

	if len(parts) == 0 {
		return "any user of " + who.Provider()
	}
	return "a user " + strings.Join(parts, " ")
}
