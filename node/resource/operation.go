package resource

import (
	"fmt"
	"slices"
	"strings"

	"github.com/iapmesh/iapmesh/internal/diag"
	"github.com/iapmesh/iapmesh/internal/diag/finding"
	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/internal/text/names"
	"github.com/iapmesh/iapmesh/policy"
)

// Operations reports whether the route's protocol has tools, accounts and servers. It is the single source of
// this information.
func (r *Route) Operations() policy.Operations {
	return policy.Operations{Tools: r.MCP != nil, Accounts: r.Gateway() != "", Servers: r.IsFleet()}
}

// routesWith returns a message that says which routes have an attribute. It must agree with Operations.
func routesWith(attribute string) string {
	if attribute == "tool" {
		return "only a route with mcp has tools"
	}
	return "only a route with ssh, postgres or mysql has accounts"
}

// validateOperations rejects rules that restrict tools or accounts that the route cannot have. Rejecting them
// is safe, because no older release stored these keys.
func (r *Route) validateOperations(p *problems) {
	has := r.Operations()
	check := func(list string, items []policy.Item) {
		for i, item := range items {
			if len(item.Tools) > 0 && !has.Tools {
				p.at(element(list, i), ": tools: %s", routesWith("tool"))
			}
			if len(item.Accounts) > 0 && !has.Accounts {
				p.at(element(list, i), ": accounts: %s", routesWith("account"))
			} else if slices.Contains(item.Accounts, policy.OwnAccount) && !r.HasPersonalAccounts() {
				*p = append(*p, diag.InField(element(list, i),
					diag.FieldError("accounts", ": %s needs ssh.personal_accounts", policy.OwnAccount)))
			}
		}
	}
	check("allow", r.Allow)
	check("deny", r.Deny)
}

// reviewOperations finds Cedar policies that read a tool or account that their routes do not have. This is an
// error if the policy names a single route and either the policy or the route has changed. Otherwise it is a
// warning, because a policy for a zone or for all routes may be written before its routes. It also finds tool
// rules on routes without an endpoint.
func (c *Configuration) reviewOperations(changed func(Ref) bool) (findings finding.List, errs []error) {
	warnings := c.endpointWarnings()
	for _, m := range c.Policy.Misfits() {
		w := misfitWarning(m)
		if m.Route != "" && (changed(w.Resource) || changed(Ref{"Route", m.Route})) {
			errs = append(errs, fault.New(fault.Invalid, "%s", w))
		} else {
			warnings = append(warnings, w)
		}
	}
	return findingsOf(diag.FindingRuleProtocol, warnings), errs
}

// misfitWarnings is like reviewOperations, but for the stored configuration, where all findings are warnings.
func (c *Configuration) misfitWarnings() (out []RuleWarning) {
	for _, m := range c.Policy.Misfits() {
		out = append(out, misfitWarning(m))
	}
	return out
}

func misfitWarning(m policy.Misfit) RuleWarning {
	where := "none of its routes has one"
	if m.Route != "" {
		where = "Route/" + m.Route + " has none"
	}
	return RuleWarning{Ref{"Policy", m.Text},
		fmt.Sprintf("%s reads context.%s, but %s: %s", m.ID, m.Attribute, where, routesWith(m.Attribute))}
}

// unknownAccounts warns about accounts in allow rules that the route does not list. Unknown accounts in deny
// rules are reported as typos instead.
func (r *Route) unknownAccounts() (texts []string) {
	if r.Gateway() == "" {
		return nil
	}
	known := slices.Sorted(slices.Values(r.AccountsInRules()))
	for i, item := range r.Allow {
		for _, name := range item.Accounts {
			if fitsOne(name, known) || len(texts) == maxSlips {
				continue
			}
			texts = append(texts, fmt.Sprintf("allow[%d]: account %q: the route lists no such account%s", i, name,
				names.Suggest(name, known)))
		}
	}
	return texts
}

// fitsOne reports whether the sorted list contains name or, if name ends in *, an element with that prefix.
func fitsOne(name string, list []string) bool {
	head, isPrefix := strings.CutSuffix(name, "*")
	at, found := slices.BinarySearch(list, head)
	return found || isPrefix && at < len(list) && strings.HasPrefix(list[at], head)
}
