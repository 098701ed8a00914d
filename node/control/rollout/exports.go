package rollout

import (
	"fmt"
	"slices"

	"github.com/iapmesh/iapmesh/cluster/health"
	"github.com/iapmesh/iapmesh/internal/diag"
	"github.com/iapmesh/iapmesh/internal/diag/finding"
	"github.com/iapmesh/iapmesh/internal/text/phrase"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node/state"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// Each aggregator exports only the audit records that it received directly from nodes, so a SIEM has the
// whole log only if every aggregator's export works. See docs/decisions/0136.

// HearFinal stores the audit log end and the export status from the final report that a node sends on
// shutdown. Unlike Set, it does not mark the node as live.
func (r *Reports) HearFinal(node string, report *iapmeshv1.NodeReport) {
	r.HearAuditLogEnd(node, report.GetAuditLogEnd())
	if report.GetAuditExports() == nil {
		return
	}

	health.LimitExports(report.AuditExports)
	kept := &iapmeshv1.NodeReport{AuditLogEnd: report.AuditLogEnd, AuditExports: report.AuditExports}

	r.mu.Lock()
	defer r.mu.Unlock()
	r.finals[node] = Report{NodeReport: kept, At: r.now()}
}

// newest returns a stopped aggregator's final report, or else its last regular report.
func (r *Reports) newest(node string) Report {
	r.mu.Lock()
	defer r.mu.Unlock()

	if final, ok := r.finals[node]; ok {
		return final
	}
	return r.reports[node]
}

// exportingNode is an aggregator with its last report, which may be old or missing.
type exportingNode struct {
	*keyring.Node
	report  Report
	running bool
}

// exports returns the aggregator's reported exports. It returns nil if the aggregator has not reported to
// this leader, or does not run its aggregator role.
func (a exportingNode) exports() *iapmeshv1.AuditExports { return a.report.GetAuditExports() }

func (a exportingNode) exportNames() (names []string) {
	for _, e := range a.exports().GetExports() {
		names = append(names, e.Name)
	}
	return names
}

// exportingNodes lists the aggregators that have not left the mesh. It includes aggregators that are down or
// quarantined, because they still show which exports the mesh needs while their nodes send records to other
// aggregators.
func (t *Tracker) exportingNodes(v *state.View) (all []exportingNode) {
	for _, n := range v.Keyring.Nodes {
		if !n.HasRole(keyring.RoleAggregator) || n.State.Final() {
			continue
		}
		running := n.Trusted() && t.Reports.Live(n.ID) && !t.AuditLogEnd(n).Closed
		all = append(all, exportingNode{n, t.Reports.newest(n.ID), running})
	}

	slices.SortFunc(all, func(a, b exportingNode) int { return keyring.CompareNodes(a.Node, b.Node) })
	return all
}

// missingExports returns the exports that an aggregator lacks, and another aggregator that has them,
// preferably in the same region.
//
// An export is missing only if the other aggregator also has all of this aggregator's exports. If each has an
// export that the other lacks, such as siem-eu and siem-us, they are taken to use different receivers.
func (a exportingNode) missingExports(others []exportingNode) (missing []string, model exportingNode) {
	if a.exports() == nil || a.exports().Incomplete {
		return nil, model
	}

	own := a.exportNames()
	for _, other := range others {
		theirs := other.exportNames()
		extra := namesNotIn(theirs, own)
		if len(extra) == 0 || len(namesNotIn(own, theirs)) > 0 {
			continue
		}
		if missing == nil || other.Region == a.Region && model.Region != a.Region {
			missing, model = extra, other
		}
	}
	return missing, model
}

func namesNotIn(names, other []string) []string {
	return slices.DeleteFunc(slices.Clone(names), func(name string) bool { return slices.Contains(other, name) })
}

// exportsText formats export names as "the audit export siem" or "the audit exports siem, archive".
func exportsText(names []string) string {
	if len(names) == 1 {
		return "the audit export " + names[0]
	}
	return "the audit exports " + health.Some(names)
}

// exportWarnings reports running aggregators that lack an export, or whose export has stalled.
func (t *Tracker) exportWarnings(v *state.View) (out []*iapmeshv1.Warning) {
	all := t.exportingNodes(v)
	for _, a := range all {
		if !a.running {
			continue
		}

		if missing, model := a.missingExports(all); missing != nil {
			out = append(out, &iapmeshv1.Warning{
				Kind: iapmeshv1.WarningKind_WARNING_KIND_AUDIT_EXPORT, Code: diag.WarnAuditExportMissing,
				Subject: a.ID,
				Text: fmt.Sprintf("aggregator %s lacks %s, which %s has, so the records that nodes send to %[1]s "+
					"are missing there: copy audit.export from %[3]s to the node.yaml of %[1]s, and restart %[1]s",
					a.Name, exportsText(missing), model.Name),
			})
		}

		for _, e := range a.exports().GetExports() {
			if e.StalledSince != nil {
				out = append(out, stalledExportWarning(a.Node, e))
			}
		}
	}
	return out
}

func stalledExportWarning(n *keyring.Node, e *iapmeshv1.AuditExport) *iapmeshv1.Warning {
	text := fmt.Sprintf("the audit export %s on aggregator %s has delivered nothing since %s", e.Name, n.Name,
		phrase.Time(e.StalledSince.AsTime()))
	if e.Waiting > 0 {
		text += ", with " + phrase.Count(e.Waiting, "record") + " waiting"
	}
	if e.Error != "" {
		text += ": " + e.Error
	} else {
		text += ": the receiver is not responding"
	}

	return &iapmeshv1.Warning{Kind: iapmeshv1.WarningKind_WARNING_KIND_AUDIT_EXPORT,
		Code: diag.WarnAuditExportStalled, Subject: n.ID, Since: e.StalledSince, Text: text}
}

// ExportFindings describes what the audit exports would lose if the given nodes left the mesh permanently. v
// is the view before they leave. Nodes that are not aggregators, or have already left, have no findings.
func (t *Tracker) ExportFindings(v *state.View, leaving ...string) (out []*iapmeshv1.Finding) {
	all := t.exportingNodes(v)
	leaves := func(a exportingNode) bool { return slices.Contains(leaving, a.ID) }
	staying := slices.DeleteFunc(slices.Clone(all), leaves)

	for _, a := range all {
		if leaves(a) {
			for _, cause := range t.unexported(a, all) {
				out = append(out, finding.New(diag.FindingUnexportedRecords, fmt.Sprintf("aggregator %s %s. Other "+
					"aggregators do not export these records: backfill the receiver from \"iapmesh query audit\"",
					a.Name, cause), diag.Node.Ref(a.ID)))
			}
			continue
		}

		// Status can warn of a missing export only while some aggregator has it, so this is the last chance to
		// report it.
		missing, model := a.missingExports(all)
		if missingAfter, _ := a.missingExports(staying); missing != nil && missingAfter == nil {
			out = append(out, finding.New(diag.FindingExportEnds, fmt.Sprintf("without aggregator %s, nothing "+
				"sends the records on %s to %s: add audit.export to the node.yaml of %[2]s, and restart it",
				model.Name, a.Name, exportsText(missing)), diag.Node.Ref(a.ID), diag.Node.Ref(model.ID)))
		}
	}
	return out
}

// unexported lists the reasons to believe that an aggregator has records which it has not exported.
func (t *Tracker) unexported(a exportingNode, all []exportingNode) (causes []string) {
	if a.exports() == nil {
		meshExports := slices.ContainsFunc(all, func(n exportingNode) bool { return n.exportNames() != nil })
		neverRan := a.running && !t.runsAggregator(a.Node) // the role is granted, but is not in its node.yaml
		if meshExports && !neverRan {
			return []string{"has not reported its exports to this leader, so it may have unexported audit records"}
		}
		return nil
	}

	if missing, _ := a.missingExports(all); missing != nil {
		causes = append(causes, "lacks "+exportsText(missing)+", so the records that it received are missing there")
	}

	// A final report is valid only if the node has not run again since, possibly under another leader.
	end := a.report.GetAuditLogEnd()
	current := a.running || end.GetClosed() && end.GetRun() == t.AuditLogEnd(a.Node).Run
	for _, e := range a.exports().Exports {
		switch reported := phrase.Time(a.report.At); {
		case e.Waiting > 0:
			causes = append(causes, fmt.Sprintf("had %s waiting for the audit export %s at %s",
				phrase.Count(e.Waiting, "unexported record"), e.Name, reported))
		case e.StalledSince != nil:
			causes = append(causes, fmt.Sprintf("has unexported records, because the audit export %s has stalled",
				e.Name))
		case !current:
			causes = append(causes, fmt.Sprintf("last reported at %s and did not report a shutdown, so the audit "+
				"export %s may lack its last records", reported, e.Name))
		}
	}
	return causes
}
