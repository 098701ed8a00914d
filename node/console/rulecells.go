package console

import (
	"regexp"
	"slices"
	"strings"

	"github.com/iapmesh/iapmesh/node/internal/configedit"
	"github.com/iapmesh/iapmesh/node/page"
	"github.com/iapmesh/iapmesh/policy"
)

const (
	maxRulesInCell = 6
	maxHostsInCell = 5
	// maxUnbrokenWord is the length in bytes of the longest word that may widen its column.
	maxUnbrokenWord = 32
)

// ruleSummary is a rule as a table shows it: who it applies to, then one line for each condition.
type ruleSummary struct {
	Who        string
	Conditions []string
	Deny       bool
}

// policyText prepares a phrase of the policy engine for display.
func policyText(text string) string { return capital(durationsInWords(configedit.InWords(text))) }

// betweenRules matches what node/access puts between the rules in a summary of someone's access.
var betweenRules = regexp.MustCompile(`; (or|never) |, (nor) `) // never written

// summaryCell shows each rule of such a summary on a line of its own.
func summaryCell(summary string) (c cell) {
	lines := strings.Split(betweenRules.ReplaceAllString(summary, "\n$1$2 "), "\n")
	if len(lines) == 1 {
		return cell{Text: policyText(summary)}
	}

	for _, line := range lines {
		c.Rules = append(c.Rules, ruleSummary{Who: policyText(line)})
	}
	c.Wraps = true
	return c
}

// whoMay lists the rules of a route. Allow rules come first.
func whoMay(terms []policy.Term) cell {
	var allows, denies []ruleSummary
	for _, t := range terms {
		rule := ruleSummary{Who: policyText(t.Who), Conditions: conditionsCell(t.When).Conditions, Deny: t.Forbid}
		if t.Forbid {
			denies = append(denies, rule)
		} else {
			allows = append(allows, rule)
		}
	}
	if len(allows) == 0 {
		allows = []ruleSummary{{Who: "Nobody"}}
	}

	c := cell{Rules: slices.Concat(allows, denies), Wraps: true}
	if more := len(c.Rules) - maxRulesInCell; more > 0 {
		c.Rules, c.Small = c.Rules[:maxRulesInCell], "and "+count(more, "more rule")
	}
	return c
}

// conditionsCell lists the conditions of a rule, all of which must hold.
func conditionsCell(conditions []string) cell {
	if len(conditions) == 0 {
		return cell{Text: "Always"}
	}

	c := cell{Wraps: true}
	for _, text := range conditions {
		c.Conditions = append(c.Conditions, policyText(text))
	}
	return c
}

// hostLine is an address, split at the places where it may wrap.
type hostLine []string

// routeWithHosts links to a route and lists its addresses. Only a long address wraps, after a dot.
func routeWithHosts(name string, addresses []string) cell {
	c := cell{Text: name, Link: routeLink(name)}
	if more := len(addresses) - maxHostsInCell; more > 0 {
		addresses, c.Small = addresses[:maxHostsInCell], "and "+number(more)+" more"
	}

	for _, address := range addresses {
		line := hostLine{printable(address)}
		if len(address) > maxUnbrokenWord {
			line = strings.SplitAfter(line[0], ".")
		}
		c.Hosts = append(c.Hosts, line)
	}
	return c
}

// WholeWords reports whether the column can be as wide as the cell's longest word, such as a host name or an
// email address. Otherwise the cell may break anywhere, so that a long path cannot widen the page.
func (c cell) WholeWords() bool {
	for word := range strings.FieldsSeq(page.Plain(c.Text + " " + c.Small)) {
		if len(word) > maxUnbrokenWord {
			return false
		}
	}
	return true
}
