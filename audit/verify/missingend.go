package verify

import (
	"cmp"
	"errors"
	"fmt"
	"slices"
	"time"

	"github.com/iapmesh/iapmesh/audit"
	"github.com/iapmesh/iapmesh/internal/text/phrase"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// A node that is killed loses its unsent records. This file distinguishes that case from the loss of records
// that were already stored, for verification and for the Scrubber's warning.

// MissingEnd describes a removed node whose log is intact except for its end. There is no evidence that an
// aggregator ever received the missing records. They are also listed in Proof.Losses.
type MissingEnd struct {
	Node string `json:"node"`
	Name string `json:"name"`
	// Records is how many records the node has reported beyond its verified log. It may have written more.
	Records uint64 `json:"records"`
	// Since is where the verified log ends. Until is the time of the node's last report or, if Records is 0,
	// when the node left the mesh.
	Since time.Time `json:"since"`
	Until time.Time `json:"until"`
}

// Undelivered reports whether all the records in a loss come after the last record that aggregators
// acknowledged to the node.
func Undelivered(l audit.Loss, end *iapmeshv1.AuditLogEnd) bool {
	switch {
	case l.ToRun == audit.EndOfLog:
		return true
	case l.Run != l.ToRun: // the records, if any, before a run whose beginning is missing
		return l.ToRun == end.GetRun() && end.GetStored() == 0
	}
	return l.Run == end.GetRun() && l.From >= end.GetStored()
}

// contradictsCrash reports whether a crash cannot explain a finding. That is the case for an altered record,
// or for a missing record that a later record, a checkpoint or an earlier verification proves was stored.
func contradictsCrash(f audit.Finding, end *iapmeshv1.AuditLogEnd) bool {
	if !f.Lost {
		return f.Alarming()
	}
	atEnd := f.Run == end.GetRun() && f.To > end.GetStored() || f.Run > end.GetRun()
	return atEnd && f.Absent() && !f.OnlyReported
}

// missingEndOf returns the MissingEnd for a node. It returns false unless all of the node's open losses are
// at the end of its log.
func missingEndOf(n *iapmeshv1.Node, runs []audit.RunReport, losses []audit.Loss) (MissingEnd, bool) {
	end := n.AuditLogEnd
	out := MissingEnd{Node: n.Id, Name: n.Name, Since: n.EnrolledAt.AsTime(), Until: n.StateSince.AsTime()}
	for _, l := range losses {
		if !Undelivered(l, end) {
			return out, false
		}
		out.Records += l.Count()
	}
	for _, r := range runs {
		if slices.ContainsFunc(r.Findings, func(f audit.Finding) bool { return contradictsCrash(f, end) }) {
			return out, false
		}
		out.Since = cmp.Or(r.At, out.Since)
	}

	if out.Records > 0 {
		out.Until = end.GetAt().AsTime()
	}
	if out.Until.Before(out.Since) { // the two times come from different clocks
		out.Until = out.Since
	}
	return out, true
}

// listMissingEnds fills in MissingEnds. If nothing else is lost, it updates the verdict to explain that.
func (c *Check) listMissingEnds(p *Proof) {
	if len(p.unread(c.Nodes)) > 0 {
		return // an unread aggregator may have the records
	}

	runs, losses := map[string][]audit.RunReport{}, map[string][]audit.Loss{}
	for _, r := range p.Runs {
		runs[r.Node] = append(runs[r.Node], r)
	}
	for _, l := range p.OpenLosses() {
		losses[l.Node] = append(losses[l.Node], l)
	}
	for _, e := range p.OpenEnds {
		if e.ByRule {
			delete(losses, e.Node)
		}
	}

	var names []string
	for _, n := range c.Nodes {
		if !Gone(n) || !ReportsEnd(n) || len(losses[n.Id]) == 0 || !c.roster.inState[n.Id] {
			continue
		}
		if end, ok := missingEndOf(n, runs[n.Id], losses[n.Id]); ok {
			p.MissingEnds, names = append(p.MissingEnds, end), append(names, n.Name)
		}
	}

	if errors.Is(p.Err, errLostRecords) && len(names) > 0 && len(names) == len(losses) {
		p.Err = fmt.Errorf("%w: only the end of the log of %s is missing", p.Err, FirstAndCount(names))
		p.Advice = "The stored records are intact. This happens when a node is killed before it has sent its " +
			"last records. If its disk still exists, run iapmesh leave there."
	}
}

// FirstAndCount returns "px-1", or "px-1 and 2 other nodes".
func FirstAndCount(names []string) string {
	if len(names) == 1 {
		return names[0]
	}
	return names[0] + " and " + phrase.Count(len(names)-1, "other node")
}
