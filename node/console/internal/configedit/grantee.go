package configedit

import (
	"fmt"
	"slices"
	"strings"

	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/internal/text/spelling"
	"github.com/iapmesh/iapmesh/node/resource"
	"github.com/iapmesh/iapmesh/node/resource/shorthand"
	"github.com/iapmesh/iapmesh/policy"
)

// granteeField is the name of the form field that says whose access is granted or removed.
const granteeField = "group"

// Grantees lists the grantees of a route's allow rules, without duplicates. [Revoke] accepts the String of
// each. Rules for Services and for anonymous visitors have no grantees.
func Grantees(r *resource.Route) (all []shorthand.Grantee) {
	seen := map[shorthand.Grantee]bool{}
	for _, rule := range r.Allow {
		for _, g := range granteesOf(rule) {
			if !seen[g] {
				seen[g] = true
				all = append(all, g)
			}
		}
	}
	return all
}

func granteesOf(rule policy.Item) (all []shorthand.Grantee) {
	if rule.Authenticated {
		all = append(all, shorthand.Grantee{Kind: shorthand.Everyone})
	}

	kinds := []shorthand.Kind{shorthand.Domain, shorthand.Group, shorthand.Email, shorthand.Account}
	for _, kind := range kinds {
		for _, name := range *namesIn(&rule, kind) {
			all = append(all, shorthand.Grantee{Kind: kind, Name: name})
		}
	}
	return all
}

// namesIn returns the field of a rule that lists grantees of a kind, or nil for Everyone.
func namesIn(rule *policy.Item, kind shorthand.Kind) *[]string {
	switch kind {
	case shorthand.Domain:
		return &rule.Domains
	case shorthand.Group:
		return &rule.Groups
	case shorthand.Email:
		return &rule.Emails
	case shorthand.Account:
		return &rule.Users
	}
	return nil
}

// rulesFor returns one rule for each kind of grantee, because a rule can name only one kind. The rules have
// the conditions of template, which must name nobody.
func rulesFor(grantees []shorthand.Grantee, template policy.Item) (rules []policy.Item) {
	var kinds []shorthand.Kind
	for _, g := range grantees {
		if !slices.Contains(kinds, g.Kind) {
			kinds, rules = append(kinds, g.Kind), append(rules, template)
		}

		rule := &rules[slices.Index(kinds, g.Kind)]
		if g.Kind == shorthand.Everyone {
			rule.Authenticated = true
		} else if names := namesIn(rule, g.Kind); !slices.Contains(*names, g.Name) {
			*names = append(*names, g.Name)
		}
	}
	return rules
}

// matcher returns a function that compares a name in a rule with a grantee's name, as the policies do.
func matcher(g shorthand.Grantee, policies *policy.Set) func(string) bool {
	return func(named string) bool {
		switch g.Kind {
		case shorthand.Email, shorthand.Domain:
			return spelling.Lower(named) == spelling.Lower(g.Name)
		case shorthand.Group:
			return policies.InGroup([]string{g.Name}, named)
		default:
			return named == g.Name
		}
	}
}

// isNamedIn reports whether a rule names the grantee.
func isNamedIn(g shorthand.Grantee, rule policy.Item, policies *policy.Set) bool {
	if g.Kind == shorthand.Everyone {
		return rule.Authenticated
	}
	return slices.ContainsFunc(*namesIn(&rule, g.Kind), matcher(g, policies))
}

// newGrantees parses and checks the grantees that a form adds to a route.
func newGrantees(
	config *resource.Configuration, r *resource.Route, text string,
) ([]shorthand.Grantee, error) {
	grantees, err := shorthand.ParseGrantees(text, r.IdentityProviders)
	if err != nil {
		return nil, &FieldError{granteeField, err}
	}

	for _, g := range grantees {
		if err := checkGrantee(config, r, g); err != nil {
			return nil, &FieldError{granteeField, err}
		}

		// In ana@example,com.au, a comma in place of a dot would admit the whole domain com.au.
		_, domain, _ := strings.Cut(g.Name, "@")
		if g.Kind == shorthand.Email && len(grantees) > 1 && !strings.Contains(domain, ".") {
			return nil, invalid(granteeField, "the domain of %.80q has no dot: check the comma after it", g.Name)
		}
	}
	return grantees, nil
}

// checkGrantee returns an error if the grantee could never sign in to the route, or includes the public.
func checkGrantee(config *resource.Configuration, r *resource.Route, g shorthand.Grantee) error {
	spelledAs := map[shorthand.Kind]spelling.Kind{
		shorthand.Email: spelling.Email, shorthand.Domain: spelling.Domain}
	if kind, ok := spelledAs[g.Kind]; ok {
		if err := (spelling.Name{Kind: kind, Text: g.Name}).Check(); err != nil {
			return err
		}
	}

	// An email address with a slash is refused below, because it is probably a group of a misspelled provider.
	provider, name, hasProvider := strings.Cut(g.Name, "/")
	switch {
	case hasProvider && strings.Contains(strings.NewReplacer(" ", "", "user:", "").Replace(name),
		","+provider+"/"):
		return fault.New(fault.Invalid, "enter one %s, and use “Give access” for the next", g.Kind)
	case hasProvider && !r.Takes(provider) && (g.Kind != shorthand.Group || !config.IsTemporary(g.Name)):
		return fault.New(fault.Invalid, "this route does not accept sign-ins from %.60q", provider)
	case !hasProvider && len(r.IdentityProviders) == 0:
		return fault.New(fault.Invalid, "this route does not accept sign-ins")
	case g.Kind == shorthand.Everyone:
		return checkEveryone(config, r)
	}
	return nil
}

func checkEveryone(config *resource.Configuration, r *resource.Route) error {
	for _, name := range r.IdentityProviders {
		p := config.Providers[name]
		if p == nil { // the leader may already have the provider, and it may be open to the public
			return fault.New(fault.Invalid, "there is no IdentityProvider %.80q", name)
		}
		if err := shorthand.CheckEveryone(name, p.OIDC.Issuer); err != nil {
			return err
		}
	}
	return nil
}

// RuleNotes explains new allow rules of a route that may admit other people than their author expects.
func RuleNotes(r *resource.Route, rules []policy.Item) (notes []string) {
	providers := strings.Join(r.IdentityProviders, ", ")
	for _, rule := range rules {
		if rule.Authenticated {
			notes = append(notes, "The new rule allows every user who can sign in with "+providers+
				", and every Service.")
		}
		for _, domain := range rule.Domains {
			notes = append(notes, fmt.Sprintf("The new rule allows every user with a verified address at %s. "+
				"If you meant a group with this name, enter group:%[1]s instead.", domain))
		}
		if len(rule.Emails)+len(rule.Domains) > 0 && len(r.IdentityProviders) > 1 {
			notes = append(notes, "The new rule accepts verified addresses from each of the route's identity "+
				"providers: "+providers+".")
		}
		for _, name := range slices.Concat(rule.Groups, rule.Users) {
			if strings.Contains(name, ",") {
				notes = append(notes, fmt.Sprintf("The new rule treats %q as one name, including the comma.", name))
			}
		}
	}
	return notes
}
