package userids

import (
	"slices"

	"github.com/iapmesh/iapmesh/internal/identity"
	"github.com/iapmesh/iapmesh/internal/text/spelling"
	"github.com/iapmesh/iapmesh/node/resource"
)

// deny is an account that a route or policy denies by user ID.
type deny struct {
	account string
	in      resource.Ref
}

func deniesOf(c *resource.Configuration) (all []deny) {
	for _, d := range c.Documents() {
		for _, account := range deniedBy(d.Spec) {
			all = append(all, deny{account, d.Ref()})
		}
	}
	return all
}

// deniedBy returns the sorted accounts that a resource denies. spec may be nil.
func deniedBy(spec resource.Spec) []string {
	accounts := slices.DeleteFunc(namesDeniedBy(spec, spelling.User),
		func(account string) bool { return providerOf(account) == identity.ServiceProvider })
	slices.Sort(accounts)
	return slices.Compact(accounts)
}

// namesDeniedBy returns the accounts or email addresses that a resource denies.
func namesDeniedBy(spec resource.Spec, kind spelling.Kind) (texts []string) {
	switch spec := spec.(type) {
	case *resource.Route:
		for _, rule := range spec.Deny {
			if kind == spelling.User {
				texts = append(texts, rule.Users...)
			} else {
				texts = append(texts, rule.Emails...)
			}
		}
	case *resource.Policy:
		for _, n := range spelling.ExcludedInCedar(spec.Cedar) {
			if n.Kind == kind {
				texts = append(texts, n.Text)
			}
		}
	}
	return texts
}

func providerOf(account string) string { return identity.Identity{Subject: account}.Provider() }
