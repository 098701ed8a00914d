package configedit

import (
	"strings"

	"github.com/iapmesh/iapmesh/internal/text/spelling"
	"github.com/iapmesh/iapmesh/node/resource"
	"github.com/iapmesh/iapmesh/policy"
)

// accountPrefix distinguishes an account from a group, since both are written as PROVIDER/NAME.
const accountPrefix = "user:"

// grantee is the group or person whose access a form grants or removes: a group (okta/finance), an email
// address (ana@example.com) or an account (user:okta/00u1).
type grantee struct {
	kind spelling.Kind
	name string
}

func parseGrantee(text string) grantee {
	kind := spelling.Group
	text, isAccount := strings.CutPrefix(text, accountPrefix)
	switch {
	case isAccount:
		kind = spelling.User
	case strings.Contains(text, "@") && !strings.Contains(text, "/"): // okta/team@example.com is a group
		kind = spelling.Email
	}
	return grantee{kind, text}
}

// Grantees lists the groups and people in a route's allow rules, in the form that [Revoke] accepts.
func Grantees(r *resource.Route) (all []string) {
	for _, rule := range r.Allow {
		all = append(append(all, rule.Groups...), rule.Emails...)
		for _, account := range rule.Users {
			all = append(all, accountPrefix+account)
		}
	}
	return all
}

// listIn returns the field of a rule that lists grantees of this kind.
func (g grantee) listIn(rule *policy.Item) *[]string {
	switch g.kind {
	case spelling.Email:
		return &rule.Emails
	case spelling.User:
		return &rule.Users
	default:
		return &rule.Groups
	}
}

// matcher returns a function that compares a name in a rule with the grantee, as the policies do.
func (g grantee) matcher(policies *policy.Set) func(string) bool {
	return func(named string) bool {
		switch g.kind {
		case spelling.Email:
			return spelling.Lower(named) == spelling.Lower(g.name)
		case spelling.User:
			return named == g.name
		default:
			return policies.InGroup([]string{g.name}, named)
		}
	}
}

// check returns an error if the grantee could never sign in to the route.
func (g grantee) check(config *resource.Configuration, r *resource.Route) error {
	provider, name, _ := strings.Cut(g.name, "/")
	switch {
	case g.kind == spelling.Email && len(r.IdentityProviders) == 0:
		return invalid("group", "this route does not accept sign-ins")
	case g.kind == spelling.Email:
		if err := spelling.OfUser(g.name).Check(); err != nil {
			return &FieldError{"group", err}
		}
	case provider == "" || name == "" || strings.HasPrefix(provider, resource.ConsoleEmailPrefix):
		return invalid("group", "write the group with its identity provider, such as okta/finance, or a "+
			"person as ana@example.com or user:okta/00u1")
	case strings.Contains(strings.NewReplacer(" ", "", accountPrefix, "").Replace(name), ","+provider+"/"):
		return invalid("group", "enter one %s, and use “Give access” for the next", g.kind)
	case !r.Takes(provider) && (g.kind != spelling.Group || !config.IsTemporary(g.name)):
		return invalid("group", "this route does not accept sign-ins from %.60q", provider)
	}
	return nil
}
