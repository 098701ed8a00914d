package zonecheck

import (
	"fmt"
	"slices"
	"strings"

	"github.com/iapmesh/iapmesh/internal/identity"
	"github.com/iapmesh/iapmesh/node/resource"
	"github.com/iapmesh/iapmesh/policy"
)

// maxDeniedGroups is the number of group lookups that a session remembers for a user with many groups. If
// deny rules refer to more groups of one provider, each additional group interrupts such users on other
// routes.
const maxDeniedGroups = 64

// groupUse is a reference to a group in a rule.
type groupUse struct {
	name, field string
	denied      bool
}

// groupsOf returns the user groups that a route's rules refer to. It omits the groups of Services, which
// never appear in sessions.
func groupsOf(r *resource.Route) (uses []groupUse) {
	add := func(field string, rules []policy.Item, denied bool) {
		for i, rule := range rules {
			for _, name := range rule.Groups {
				if providerOf(name) != identity.ServiceProvider {
					uses = append(uses, groupUse{name, fmt.Sprintf("%s[%d].groups", field, i), denied})
				}
			}
		}
	}

	add("allow", r.Allow, false)
	add("deny", r.Deny, true)
	return uses
}

// checkNewGroups rejects new group names that would affect sessions on other routes. The route has passed the
// bounds check, so the groups' providers exist.
func (c *change) checkNewGroups(r *resource.Route) (found resource.Violations) {
	for _, g := range groupsOf(r) {
		provider := providerOf(g.name)
		_, named := slices.BinarySearch(c.Config.Policy.Groups(provider), g.name)
		if named && (!g.denied || c.Config.Policy.RestrictsGroup(g.name)) {
			continue
		}

		switch err := c.Config.Providers[provider].CheckGroupName(g.name); {
		case err != nil:
			found.Add(g.field, "%v", err)
		case !named && hasListSyntax(g.name):
			found.Add(g.field, "%.80q looks like part of a list or an LDAP name, so it could match other groups and "+
				"affect sessions on other routes: ask an owner to use it in a rule first", g.name)
		case g.denied && c.countDenied(g.name) > maxDeniedGroups:
			found.Add(g.field, "with %.80q, the mesh's deny rules and policies would name more than %d groups of "+
				"%s: use allow rules, or ask an owner", g.name, maxDeniedGroups, provider)
		}
	}
	return found
}

// hasListSyntax reports whether a group's name contains the separators or padding that package policy uses to
// split lists of groups. For example, "everyone," matches within "eng,everyone" without being one of the
// user's groups, which makes those groups unknown. Similarly, dc=com can match enough groups to overflow a
// session.
func hasListSyntax(group string) bool {
	const tenantSize = 36 // length of the UUID in PROVIDER/TENANT/GROUP
	padded := func(name string) bool { return strings.Trim(name, " \u00a0'") != name }

	_, name, _ := strings.Cut(group, "/")
	tenant, rest, _ := strings.Cut(name, "/")
	return strings.ContainsAny(name, `=,;|"<>[]{}`) || padded(name) || len(tenant) == tenantSize && padded(rest)
}

// countDenied adds a group to the set of its provider's groups that restrict access, and returns the size of
// that set.
func (c *change) countDenied(group string) int {
	provider := providerOf(group)
	if c.denied[provider] == nil {
		c.denied[provider] = map[string]bool{}
		for _, name := range c.Config.Policy.Groups(provider) {
			if c.Config.Policy.RestrictsGroup(name) {
				c.denied[provider][name] = true
			}
		}
	}

	c.denied[provider][group] = true
	return len(c.denied[provider])
}
