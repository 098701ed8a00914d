package resource

import "github.com/iapmesh/iapmesh/internal/diag/finding"

// RuleWarning describes an active rule that is unlikely to do what its author intended.
type RuleWarning struct {
	Resource Ref    // the resource that contains the rule
	Text     string // the message without the resource, such as "deny[0]: …"
}

// String formats the warning as apply and status show it.
func (w RuleWarning) String() string { return w.Resource.String() + ": " + w.Text }

// ruleChecks lists all checks whose warnings appear in the status, most serious first. Each depends only on
// the configuration, so its result can be cached until the configuration changes. The list is never modified.
var ruleChecks = []func(*Configuration) []RuleWarning{
	(*Configuration).severalServers,
	(*Configuration).unknownServers,
	(*Configuration).slipWarnings,
	(*Configuration).voidWarnings,
	(*Configuration).endpointWarnings,
	(*Configuration).misfitWarnings,
	(*Configuration).onlyServices,
	(*Configuration).entraACRWarnings,
	(*Configuration).addressClaimWarnings,
}

// RuleWarnings returns the rule warnings that the status shows. It analyzes every rule, so callers should
// cache the result.
func (c *Configuration) RuleWarnings() (all []RuleWarning) {
	for _, check := range ruleChecks {
		all = append(all, check(c)...)
	}
	return all
}

// findingsOf converts the results of a check that status also runs.
func findingsOf(code string, warnings []RuleWarning) (out finding.List) {
	for _, w := range warnings {
		out = append(out, finding.About(code, w.Resource, w.Text)...)
	}
	return out
}
