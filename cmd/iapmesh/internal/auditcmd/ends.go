package auditcmd

import (
	"slices"

	"github.com/iapmesh/iapmesh/audit"
	"github.com/iapmesh/iapmesh/audit/verify"
	"github.com/iapmesh/iapmesh/cluster/health"
	"github.com/iapmesh/iapmesh/cmd/iapmesh/internal/cli"
	"github.com/iapmesh/iapmesh/internal/text/phrase"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// vanishedNodes returns the former nodes whose logs have no known end, whether or not the loss was accepted.
// It returns nil if there are few enough of them to list individually.
func vanishedNodes(losses []audit.Loss) map[string]bool {
	nodes := map[string]bool{}
	for _, l := range losses {
		if l.ToRun == audit.EndOfLog {
			nodes[l.Node] = true
		}
	}
	if len(nodes) <= cli.MaxListed {
		return nil
	}
	return nodes
}

// endLines prints the logs that may continue past their verified end. Logs whose unknown end does not cause
// verification to fail come last, and share one line if there are several.
func endLines(t *cli.Table, ends []verify.OpenEnd) {
	var kinds []verify.OpenEnd
	byKind := map[verify.OpenEnd][]verify.OpenEnd{}
	for _, end := range ends {
		kind := verify.OpenEnd{Reason: end.Reason, ByRule: end.ByRule}
		if byKind[kind] == nil && !kind.ByRule {
			kinds = append(kinds, kind)
		}
		byKind[kind] = append(byKind[kind], end)
	}

	for _, kind := range append(kinds, verify.OpenEnd{Reason: verify.EndGone, ByRule: true}) {
		var names []string
		for _, end := range byKind[kind] {
			names = append(names, end.Name)
		}
		if len(names) > cli.MaxListed || kind.ByRule && len(names) > 1 {
			t.Styled(cli.Yellow, "unknown end of %s (%s). For each: %s", phrase.Count(len(names), "node"),
				health.Some(names), kind)
			continue
		}
		for _, end := range byKind[kind] {
			t.Styled(cli.Yellow, "unknown end of %s: %s", end.Name, end)
		}
	}
}

// missingEndLines prints the logs that lack only their final records, with the time range of each gap.
func missingEndLines(t *cli.Table, ends []verify.MissingEnd) {
	for _, end := range ends[:min(len(ends), cli.MaxListed)] {
		records, until, later := "an unknown number of records, if any", "its removal", ""
		if end.Records > 0 {
			records, until = "at least "+phrase.Count(end.Records, "record"), "its last report"
			later = ", and any records after that report"
		}
		t.Styled(cli.Yellow, "missing end of %s: %s, between %s and %s at %s%s", end.Name, records,
			phrase.Time(end.Since), until, phrase.Time(end.Until), later)
	}

	if more := len(ends) - cli.MaxListed; more > 0 {
		t.Styled(cli.Yellow, "missing end of %s: use -o json to list them all", phrase.Count(more, "more node"))
	}
}

// unexpectedLosses returns the unaccepted losses, excluding unknown ends that do not cause verification to
// fail.
func unexpectedLosses(p *verify.Proof) []audit.Loss {
	byRule := map[string]bool{}
	for _, end := range p.OpenEnds {
		byRule[end.Node] = end.ByRule
	}
	return slices.DeleteFunc(p.OpenLosses(), func(l audit.Loss) bool { return byRule[l.Node] })
}

// lossLines prints losses, which must be either all open or all accepted. The losses of vanished nodes share
// one line.
func lossLines(t *cli.Table, status *iapmeshv1.Status, losses []audit.Loss, vanished map[string]bool) {
	name, style := cli.NodeNames(status), cli.Dim
	if slices.ContainsFunc(losses, audit.Loss.Open) {
		style = cli.Red
	}

	var shared []audit.Loss
	var names []string
	for _, l := range losses {
		if !vanished[l.Node] {
			t.Line("  %s", t.Paint(style, name(l.Node)+": "+l.String()))
			continue
		}
		if len(shared) == 0 || shared[len(shared)-1].Node != l.Node { // losses are sorted by node
			names = append(names, name(l.Node))
		}
		shared = append(shared, l)
	}

	if len(shared) > 0 {
		t.Line("  %s", t.Paint(style, health.Some(names)+", no longer in the mesh: "+lostText(shared)))
	}
}

// listedRuns returns the runs to print. It omits the runs of vanished nodes, unless they have a finding that
// no other line summarizes.
func listedRuns(runs []audit.RunReport, vanished map[string]bool) []audit.RunReport {
	return slices.DeleteFunc(slices.Clone(runs), func(r audit.RunReport) bool {
		return vanished[r.Node] && !slices.ContainsFunc(r.Findings, func(f audit.Finding) bool {
			return !f.Lost && f.Kind != audit.FindingUnproved && f.Kind != audit.FindingDeleted
		})
	})
}
