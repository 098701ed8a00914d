package resource

import (
	"slices"
	"strings"

	"github.com/iapmesh/iapmesh/internal/identity"
	"github.com/iapmesh/iapmesh/policy"
)

// Opened describes, for approvers, the access that a temporary group grants on one route.
type Opened struct {
	Route  string   `json:"route"`
	Title  string   `json:"title"`
	Rights []string `json:"rights"` // one per rule, such as "SSH as root"; deny rules may restrict them
}

// Opens describes the access that the named temporary group grants. It covers the routes whose policies
// mention the group, and the Kubernetes clusters that receive the group even if no policy mentions it.
func (c *Configuration) Opens(name string) (all []Opened) {
	group := []string{identity.TemporaryPrefix + name}
	for _, r := range c.Routes {
		var rights []string
		if len(c.Policy.Matched(r.Name, group)) > 0 {
			for _, o := range c.Policy.Openings(r.Name, group[0]) {
				rights = append(rights, r.right(o))
			}
		}
		if r.Kubernetes != nil && len(c.Asserted(r, group)) > 0 {
			rights = append(rights, "The verbs and namespaces that the cluster's RBAC grants to iapmesh:"+group[0])
		}
		if len(rights) > 0 {
			all = append(all, Opened{Route: r.Name, Title: r.Called(), Rights: slices.Compact(rights)})
		}
	}
	return all
}

// right describes what a policy allows on the route. It also spells out what the policy leaves unrestricted,
// such as "all tools".
func (r *Route) right(o policy.Opening) string {
	var what string
	switch {
	case o.Forbid:
		what = "Changes a deny rule for " + r.operationsText(o)
	case r.Gateway() != "":
		what = map[string]string{"ssh": "SSH", "postgres": "PostgreSQL", "mysql": "MySQL"}[r.Gateway()] + " as " +
			r.accountsText(o.Accounts)
	default:
		what = r.operationsText(o)
		what = strings.ToUpper(what[:1]) + what[1:]
	}
	if len(o.When) == 0 {
		return what
	}
	return what + " (" + strings.Join(o.When, "; ") + ")"
}

func (r *Route) operationsText(o policy.Opening) string {
	switch {
	case r.Gateway() != "":
		return r.accountsText(o.Accounts)
	case r.MCP != nil && o.Tools != nil:
		return "the tools " + strings.Join(o.Tools, ", ")
	case r.MCP != nil:
		return "all tools"
	case r.TCPPort() != "":
		return "connections to port " + r.TCPPort()
	case len(o.When) > 0:
		return "some requests"
	}
	return "all methods and paths"
}

// accountsText describes the route's accounts that match listed, or all of its accounts if listed is nil.
func (r *Route) accountsText(listed []string) string {
	var names []string
	for _, account := range r.AccountsInRules() {
		matches := func(pattern string) bool {
			prefix, isPrefix := strings.CutSuffix(pattern, "*")
			return pattern == account || isPrefix && strings.HasPrefix(account, prefix)
		}
		switch {
		case listed != nil && !slices.ContainsFunc(listed, matches):
		case account == policy.OwnAccount:
			names = append(names, "their personal account")
		default:
			names = append(names, account)
		}
	}

	if len(names) == 0 {
		return "no account"
	}
	return strings.Join(names, " or ")
}
