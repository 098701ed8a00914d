// Package policyview presents policies, rules and groups, for all console sections.
package policyview

import (
	"maps"
	"slices"
	"strconv"
	"strings"

	"github.com/iapmesh/iapmesh/internal/diag/wording"
	"github.com/iapmesh/iapmesh/internal/identity"
	"github.com/iapmesh/iapmesh/internal/text/escape"
	"github.com/iapmesh/iapmesh/internal/text/lazy"
	"github.com/iapmesh/iapmesh/internal/text/phrase"
	"github.com/iapmesh/iapmesh/node/access"
	"github.com/iapmesh/iapmesh/node/console/internal/ui"
	"github.com/iapmesh/iapmesh/node/console/internal/web"
	"github.com/iapmesh/iapmesh/node/resource/routetext"
	"github.com/iapmesh/iapmesh/policy"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

const (
	maxRulesInCell = 6
	maxHostsInCell = 5
)

// Text formats a phrase from the policy engine for display.
func Text(text string) string { return ui.Capitalize(ui.DurationsInWords(routetext.InWords(text))) }

// SummaryCell shows an access summary that has one rule per line.
func SummaryCell(summary string) (c ui.Cell) {
	lines := strings.Split(summary, "\n")
	if len(lines) == 1 {
		return ui.Cell{Text: Text(summary)}
	}

	for _, line := range lines {
		c.Rules = append(c.Rules, ui.RuleSummary{Who: Text(line)})
	}
	c.Wraps = true
	return c
}

// Requirement summarizes a policy as a sentence such as "/admin requires MFA in the last 15 minutes". It
// returns "" if such a sentence would not describe the whole policy.
func Requirement(t policy.Term) string {
	if text := routetext.Requirement(t.When); text != "" && t.Forbid && t.Anyone {
		return ui.Capitalize(text)
	}
	return ""
}

// RulesCell lists the rules of a route. Allow rules come first.
func RulesCell(terms []policy.Term) ui.Cell {
	var allows, denies []ui.RuleSummary
	for _, t := range terms {
		rule := ui.RuleSummary{Who: Text(t.Who), Conditions: ConditionsCell(t.When).Conditions, Deny: t.Forbid}
		if required := Requirement(t); required != "" {
			rule = ui.RuleSummary{Who: required}
		}
		if t.Forbid {
			denies = append(denies, rule)
		} else {
			allows = append(allows, rule)
		}
	}
	if len(allows) == 0 {
		allows = []ui.RuleSummary{{Who: "Nobody"}}
	}

	c := ui.Cell{Rules: slices.Concat(allows, denies), Wraps: true}
	if more := len(c.Rules) - maxRulesInCell; more > 0 {
		c.Rules, c.Small = c.Rules[:maxRulesInCell], "and "+ui.Count(more, "more rule")
	}
	return c
}

// ConditionsCell lists the conditions of a rule, all of which must hold.
func ConditionsCell(conditions []string) ui.Cell {
	if len(conditions) == 0 {
		return ui.Cell{Text: "Always"}
	}

	c := ui.Cell{Wraps: true}
	for _, text := range conditions {
		c.Conditions = append(c.Conditions, Text(text))
	}
	return c
}

// AddressesCell lists a route's addresses. Only long addresses may wrap, and only after a dot.
func AddressesCell(addresses []string) (c ui.Cell) {
	if more := len(addresses) - maxHostsInCell; more > 0 {
		addresses, c.Small = addresses[:maxHostsInCell], "and "+ui.Number(more)+" more"
	}

	for _, address := range addresses {
		line := ui.HostLine{escape.Lines(address)}
		if len(address) > ui.MaxUnbrokenWord {
			line = strings.SplitAfter(line[0], ".")
		}
		c.Hosts = append(c.Hosts, line)
	}
	return c
}

// ruleID matches the IDs of a route's allow and deny rules, such as billing#0 and billing!2.
var ruleID = lazy.MustCompile(`(^|[ (])([a-z0-9][a-z0-9._-]*)([#!])(\d{1,6})\b`) // read-only

// NameRules replaces IDs such as billing#0 with "allow rule 1 of billing".
func NameRules(r *web.Request, text string) string {
	return ruleID.ReplaceAllStringFunc(r.HumanizeTimes(text), func(found string) string {
		part := ruleID.FindStringSubmatch(found)
		if r.View.Config.Route(part[2]) == nil {
			return found
		}
		index, _ := strconv.Atoi(part[4]) // the pattern matches only digits
		return part[1] + map[string]string{"#": "allow", "!": "deny"}[part[3]] + " rule " + ui.Number(index+1) +
			" of " + part[2]
	})
}

// PolicyCell shows a policy's readable name, along with the ID that the CLI and the audit log use.
func PolicyCell(r *web.Request, id string) ui.Cell {
	if words := NameRules(r, id); words != id {
		return ui.Cell{Text: ui.Capitalize(words), Small: id}
	}
	return ui.Cell{Text: id}
}

// EffectCell shows whether a policy allows or denies access.
func EffectCell(deny bool) ui.Cell {
	if deny {
		return ui.Cell{Text: "Refuses", Small: "overrides any allow"}
	}
	return ui.Cell{Text: "Allows"}
}

// Groups lists the groups that policies name, and all temporary groups.
func Groups(r *web.Request) []string {
	var all []string
	for _, provider := range slices.Sorted(maps.Keys(r.View.Config.Providers)) {
		all = append(all, r.View.Config.Policy.Groups(provider)...)
	}
	for _, name := range slices.Sorted(maps.Keys(r.View.Config.TemporaryGroups)) {
		all = append(all, identity.TemporaryPrefix+name)
	}
	return all
}

// GroupColumns are the columns for GroupCells. The slice is never modified.
var GroupColumns = []string{"Temporary group", "Requesters", "Approvers", "Maximum duration"}

// GroupCells describes a temporary group.
func GroupCells(g *iapmeshv1.AccessGroup) []ui.Cell {
	approval := ui.Cell{Text: ui.Capitalize(access.ApprovalText(g))}
	if g.Approvals == 0 {
		approval.State = ui.Warn
	}
	return []ui.Cell{{Text: g.Name, Link: ui.UserURL(g.Name)}, {Text: strings.Join(g.Requesters, ", ")},
		approval, {Text: phrase.Duration(g.Max.AsDuration())}}
}

// Reason formats the reason for an access decision for display.
func Reason(r *web.Request, reason string) string {
	return NameRules(r, wording.ExplainDefaultDeny(reason))
}
