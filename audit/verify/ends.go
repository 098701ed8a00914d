package verify

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"
	"time"

	"github.com/iapmesh/iapmesh/audit"
	"github.com/iapmesh/iapmesh/internal/feature"
	"github.com/iapmesh/iapmesh/internal/text/phrase"
	"github.com/iapmesh/iapmesh/internal/wait"
	"github.com/iapmesh/iapmesh/keyring"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// A truncated log looks intact. Each node therefore reports the end of its log to the leader, and a check
// takes that position from the leader, never from an aggregator. See docs/decisions/0069.

// EndReason explains why the end of a log could not be verified.
type EndReason string

// The values of EndReason.
const (
	EndWaiting EndReason = "waiting" // the node has records that no aggregator has received yet
	EndSilent  EndReason = "silent"  // the node stopped reporting without a clean shutdown
	EndGone    EndReason = "gone"    // the node was removed without reporting its final position
	// EndOlderRelease means that the node's release does not report where its log ends. By itself, this does
	// not fail a proof, so that verification passes during upgrades.
	EndOlderRelease EndReason = "older_release"
)

// OpenEnd is a node whose log may continue after the last verified record.
type OpenEnd struct {
	Node   string    `json:"node"`
	Name   string    `json:"name"`
	Reason EndReason `json:"reason"`
	Since  time.Time `json:"since,omitzero"` // the log is complete up to this time; zero if unknown
	// ByRule qualifies EndGone: the node was removed by its key's --leave-after rule, and all records that it
	// reported are stored. Such removals are expected, so they do not fail a proof. See docs/decisions/0069.
	ByRule bool `json:"by_rule,omitempty"`
}

// String explains the reason, without naming the node.
func (e OpenEnd) String() string {
	text := "its release does not report where its log ends"
	switch e.Reason {
	case EndWaiting:
		text = "it has records that no aggregator has received yet"
	case EndSilent:
		text = "it is not reporting, so it may have written more records"
	case EndGone:
		text = "it is no longer in the mesh and did not report where its log ends"
		if e.ByRule {
			text = "it was removed by its key's --leave-after. All records that it reported are stored, but it may " +
				"have written more"
		}
	}
	if !e.Since.IsZero() {
		text += "; the stored log ends at " + phrase.Time(e.Since)
	}
	return text
}

// Timeouts and polling interval of AwaitEnds.
const (
	EndsWithin        = 15 * time.Second // timeout for a live node
	firstReportWithin = 5 * time.Second  // timeout for a node that has not reported to this leader yet
	PollInterval      = 250 * time.Millisecond
)

// AwaitEnds sets Nodes and AsOf from the leader's status. It polls until aggregators have stored everything
// that running nodes had written at the first call, and nodes that were just deleted have reported their end.
// That usually takes a second or two. It gives up after 15 seconds, and Prove then reports the remaining
// nodes.
func (c *Check) AwaitEnds(ctx context.Context, status func() (*iapmeshv1.Status, error)) error {
	began, goals := time.Now(), map[string]*iapmeshv1.AuditLogEnd{}
	c.AsOf = time.Time{}
	for {
		s, err := status()
		if err != nil {
			return err
		}
		c.AsOf, c.Nodes = cmp.Or(c.AsOf, s.At.AsTime()), nil
		pending := false
		for _, n := range s.Nodes {
			c.Nodes = append(c.Nodes, n.Node)

			waited := time.Since(began)
			behind := !c.followEnd(n, goals) && waited < timeoutFor(n)
			stopping := isStopping(n.Node, s.At.AsTime()) && waited < EndsWithin
			if (behind || stopping) && (c.Only == "" || c.Only == n.Node.Id) {
				pending = true
			}
		}
		if !pending {
			return nil
		}
		if err := wait.Sleep(ctx, PollInterval); err != nil {
			return err
		}
	}
}

// followEnd reports whether the wait for one node's audit records is over. A busy node is always ahead of its
// aggregator, so followEnd waits only for the first log end that the node reported after AsOf, and remembers
// that position in goals.
func (c *Check) followEnd(s *iapmeshv1.NodeStatus, goals map[string]*iapmeshv1.AuditLogEnd) bool {
	n := s.Node

	// The record of a node that has not started since an upgrade may still be from a release without log ends.
	current, older := n.AuditLogEnd, !ReportsEnd(n) && s.Report.GetAuditLogEnd() == nil
	if !Trusted(n) || current.GetClosed() || !c.expectsEnd(n) || older {
		return true
	}

	if goals[n.Id] == nil && c.isFresh(current) {
		goals[n.Id] = current
	}
	goal := goals[n.Id]
	switch {
	case goal == nil:
		return false
	case current.GetRun() == goal.Run:
		goal.Stored = min(current.Stored, goal.Size)
	case current.GetRun() > goal.Run && current.Stored > 0:
		goal.Stored = goal.Size
	}
	n.AuditLogEnd = goal
	return goal.Stored == goal.Size
}

// isStopping reports whether a node may still be shutting down: it was live when it was removed from the
// mesh, less than EndsWithin ago. Its final report of where its audit log ends may therefore still arrive.
func isStopping(n *iapmeshv1.Node, now time.Time) bool {
	end, deleted := n.AuditLogEnd, n.StateSince.AsTime()
	return n.State == iapmeshv1.NodeState_NODE_STATE_LEFT && n.Reason != keyring.ReasonLeaveAfter &&
		MakesDecisions(n) && end.GetAt() != nil && !end.Closed &&
		deleted.Sub(end.At.AsTime()) < keyring.LiveWithin && now.Sub(deleted) < EndsWithin
}

// timeoutFor returns how long to wait for a node.
func timeoutFor(s *iapmeshv1.NodeStatus) time.Duration {
	switch {
	case s.Report == nil:
		return firstReportWithin
	case s.Live:
		return EndsWithin
	}
	return 0
}

func (c *Check) isFresh(end *iapmeshv1.AuditLogEnd) bool {
	return end.GetAt() != nil && !end.At.AsTime().Before(c.AsOf)
}

// expectsEnd reports whether the check has to know where the log of a node ends.
func (c *Check) expectsEnd(n *iapmeshv1.Node) bool {
	return !c.AsOf.IsZero() && MakesDecisions(n) && !n.EnrolledAt.AsTime().After(c.AsOf)
}

// MakesDecisions reports whether a node may write records about users or the mesh; see audit.WhoWrites. A
// dedicated aggregator may not, so truncating its log hides nothing.
func MakesDecisions(n *iapmeshv1.Node) bool {
	return slices.Contains(n.Roles, iapmeshv1.Role_ROLE_CONTROL) ||
		slices.Contains(n.Roles, iapmeshv1.Role_ROLE_PROXY)
}

// ReportsEnd reports whether a node's release tells the leader where its log ends.
func ReportsEnd(n *iapmeshv1.Node) bool { return slices.Contains(n.Features, feature.AuditLogEnd) }

// requireEnds tells v which records must exist: all acknowledged records and, for a removed node, which will
// send no more, all reported records.
func (c *Check) requireEnds(v *audit.Verifier, only string) {
	for _, n := range c.Nodes {
		size := n.AuditLogEnd.GetStored()
		if Gone(n) {
			size = n.AuditLogEnd.GetSize()
		}
		run, err := audit.ParseRun(n.AuditLogEnd.GetRun())
		if err == nil && size > 0 && (only == "" || only == n.Id) {
			v.Require(n.Id, run, size)
		}
	}
}

// openEnd returns why a node's log may continue after the given runs, or "" if its end is known.
func (c *Check) openEnd(n *iapmeshv1.Node, runs []audit.RunReport) EndReason {
	end, reached, exceeded := n.AuditLogEnd, false, false
	for _, r := range runs {
		reached = reached || r.Run == end.GetRun() && r.Size >= end.GetSize()
		// Ignore a later run with only one record, because a node writes one record at every start, even if it
		// then learns that it was removed.
		exceeded = exceeded || r.Run == end.GetRun() && r.Size > end.GetSize() || r.Run > end.GetRun() && r.Size > 1
	}

	known := end.GetClosed() && !exceeded || Trusted(n) && !end.GetClosed() && c.isFresh(end)
	switch {
	case !Gone(n) && end.GetStored() < end.GetSize() && !reached:
		return EndWaiting
	case known:
		return ""
	case !ReportsEnd(n):
		return EndOlderRelease
	case Gone(n):
		return EndGone
	}
	return EndSilent
}

// tailOf returns the open-ended range of records that a removed node may have written after the last record
// that is stored or known to be lost.
func tailOf(n *iapmeshv1.Node, runs []audit.RunReport) audit.Loss {
	tail := audit.Loss{Node: n.Id, ToRun: audit.EndOfLog, Since: n.EnrolledAt.AsTime()}
	if len(runs) == 0 {
		return tail
	}
	last := runs[len(runs)-1]
	tail.Run, tail.From, tail.Since = last.Run, last.Size, last.At
	for _, l := range last.Losses {
		if l.ToRun == last.Run {
			tail.From = max(tail.From, l.To)
		}
	}
	return tail
}

// VanishedByRule reports whether a node was removed by its key's --leave-after rule, with no known loss. The
// node must have reported an end, or an aggregator could omit any number of records unnoticed.
func VanishedByRule(n *iapmeshv1.Node, runs []audit.RunReport) bool {
	return n.State == iapmeshv1.NodeState_NODE_STATE_LEFT && n.Reason == keyring.ReasonLeaveAfter &&
		n.AuditLogEnd.GetSize() > 0 && !slices.ContainsFunc(audit.Report{Runs: runs}.Losses(), audit.Loss.Open)
}

// listOpenEnds fills in OpenEnds. A removed node will never report where its log ends, so its open end counts
// as a loss that an owner can accept.
func (c *Check) listOpenEnds(p *Proof) {
	byNode, accepted := map[string][]audit.RunReport{}, map[string][]audit.Loss{}
	for _, r := range p.Runs {
		byNode[r.Node] = append(byNode[r.Node], r)
	}
	for _, l := range AcceptedRanges(c.Accepted) {
		accepted[l.Node] = append(accepted[l.Node], l)
	}

	for _, n := range c.Nodes {
		runs := byNode[n.Id]
		open := OpenEnd{Node: n.Id, Name: n.Name, Reason: c.openEnd(n, runs)}
		if open.Reason == "" || !c.expectsEnd(n) || c.Only != "" && c.Only != n.Id {
			continue
		}

		if Gone(n) {
			parts := audit.Cover([]audit.Loss{tailOf(n, runs)}, accepted[n.Id])
			p.Losses = append(p.Losses, parts...)
			if !slices.ContainsFunc(parts, audit.Loss.Open) {
				continue
			}
		}

		open.ByRule = open.Reason == EndGone && VanishedByRule(n, runs)
		for _, r := range runs {
			open.Since = cmp.Or(r.At, open.Since)
		}
		p.OpenEnds = append(p.OpenEnds, open)
	}
	c.listAcceptances(p)
}

// judgeEnds fails an otherwise clean proof if a log may continue after its verified part.
func (c *Check) judgeEnds(p *Proof) {
	c.listOpenEnds(p)
	unread := p.unread(c.Nodes)
	if open := p.OpenLosses(); p.LossID != "" || p.Err == nil && len(open) > 0 && len(unread) == 0 {
		p.LossID = audit.LossID(open)
	}

	unexpected := slices.DeleteFunc(slices.Clone(p.OpenEnds), func(e OpenEnd) bool { return e.ByRule })
	failing := slices.DeleteFunc(slices.Clone(unexpected),
		func(e OpenEnd) bool { return e.Reason == EndOlderRelease })
	switch {
	case p.Err != nil, len(unexpected) == 0:
	case len(unread) > 0:
		p.Err = fmt.Errorf("%s: more records may be at aggregator %s", EndsText(unexpected),
			strings.Join(unread, "; "))
		p.Advice = "Verify again with all aggregators."
	case len(failing) > 0:
		p.Err = errors.New(EndsText(failing))
		p.Advice = "No stored records were modified."
		if slices.ContainsFunc(failing, func(e OpenEnd) bool { return e.Reason != EndGone }) {
			p.Advice += " Verify again once each of these nodes is running and can reach the leader and an " +
				"aggregator. Delete any node that will not run again."
		}
	}
}

// EndsText summarizes open ends, as in "the end of the audit log of px-1 cannot be verified".
func EndsText(ends []OpenEnd) string {
	who := phrase.Count(len(ends), "node")
	if len(ends) == 1 {
		who = ends[0].Name
	}
	return "the end of the audit log of " + who + " cannot be verified"
}
