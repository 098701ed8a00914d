// Package health holds the definitions that status, doctor, the console and alerts share: which nodes and
// regions count as down, the urgency and remedy of each kind of warning, and which upstreams are known to
// respond. It does no I/O. The leader collects the other warnings (node/control/rollout).
package health

import (
	"cmp"
	"fmt"
	"maps"
	"slices"
	"strings"
	"time"

	"github.com/iapmesh/iapmesh/internal/diag/warn"
	"github.com/iapmesh/iapmesh/internal/text/phrase"
	"github.com/iapmesh/iapmesh/keyring"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// ShutDown is NodeBehind.Problem for an unconfirmed proxy whose last report was a clean shutdown.
const ShutDown = "shut down"

// MaxAuditLag is how long a node may hold audit records that no aggregator accepts, before the status and
// searches warn about it.
const MaxAuditLag = 30 * time.Second

// AddOutages adds warnings for failed nodes, regions and etcd members to s, and sorts all warnings. If
// newLeader is true, nodes have not had time to report yet, so a missing report is not treated as an outage.
func AddOutages(s *iapmeshv1.Status, newLeader bool) {
	existing := len(s.Warnings)
	restored, hasProblem := false, map[string]bool{} // a restore quarantines nodes
	for _, w := range s.Warnings {
		restored = restored || w.Kind == iapmeshv1.WarningKind_WARNING_KIND_RESTORATION
		if w.Kind == iapmeshv1.WarningKind_WARNING_KIND_NODE_PROBLEM {
			hasProblem[w.Subject] = true
		}
	}

	lost, serving := map[string][]string{}, map[string]bool{} // proxies, by region
	cutOff := map[string][]string{}                           // the proxies in lost that are still running
	// Use Regions, because a summary omits healthy proxies from Nodes.
	for _, r := range s.Regions {
		serving[r.Name] = r.Serving > 0
	}

	for _, n := range s.Nodes {
		w := nodeWarning(n, s.At.AsTime(), newLeader)
		quarantined := w.GetKind() == iapmeshv1.WarningKind_WARNING_KIND_NODE_QUARANTINED
		if quarantined && restored {
			if mayServe(n) {
				s.Warnings = append(s.Warnings, w)
			}
			continue
		}
		if w != nil && (!quarantined || !hasProblem[n.Node.Id]) {
			s.Warnings = append(s.Warnings, w)
		}

		switch region := n.Node.Region; {
		case !slices.Contains(n.Node.Roles, iapmeshv1.Role_ROLE_PROXY):
		case w != nil && !Answers(n):
			lost[region] = append(lost[region], n.Node.Name)
			if n.CutOff {
				cutOff[region] = append(cutOff[region], n.Node.Name)
			}
		case n.Node.State == iapmeshv1.NodeState_NODE_STATE_ACTIVE:
			serving[region] = true
		}
	}

	for _, region := range slices.Sorted(maps.Keys(lost)) {
		if !serving[region] {
			s.Warnings = append(s.Warnings, regionWarning(region, lost[region], cutOff[region]))
		}
	}

	if e := s.Engine; e.GetName() == "etcd" && len(e.Problems) > 0 {
		s.Warnings = append(s.Warnings, &iapmeshv1.Warning{Kind: iapmeshv1.WarningKind_WARNING_KIND_ETCD,
			Text: "etcd: " + strings.Join(e.Problems, "; ")})
	}

	for _, w := range s.Warnings[existing:] {
		warn.Complete(w)
	}
	Sort(s.Warnings)
}

// regionWarning returns the warning for a region in which no proxy is reporting. lost names those proxies,
// and cutOff names the ones among them that are still running.
func regionWarning(region string, lost, cutOff []string) *iapmeshv1.Warning {
	w := &iapmeshv1.Warning{Kind: iapmeshv1.WarningKind_WARNING_KIND_REGION_DOWN, Subject: region,
		Text: fmt.Sprintf("region %s is down or unreachable: none of its proxies is working (%s)", region,
			Some(lost))}
	if len(cutOff) > 0 {
		w.CutOff = true
		w.Text = fmt.Sprintf("region %s is running, but cut off: none of its proxies reports to the leader, "+
			"but other nodes still see %s", region, Some(cutOff))
	}
	return w
}

// mayServe reports whether a node is a proxy that has not confirmed that it stopped serving.
func mayServe(n *iapmeshv1.NodeStatus) bool {
	return !n.Stopped && slices.Contains(n.Node.Roles, iapmeshv1.Role_ROLE_PROXY)
}

// nodeWarning returns the warning for a node. It returns nil if the node is healthy, has left, or has not had
// time to report.
func nodeWarning(s *iapmeshv1.NodeStatus, now time.Time, newLeader bool) *iapmeshv1.Warning {
	n := s.Node
	w := &iapmeshv1.Warning{Kind: iapmeshv1.WarningKind_WARNING_KIND_NODE_DOWN, Subject: n.Id,
		Text: fmt.Sprintf("node %s in %s ", n.Name, n.Region), Command: "iapmesh describe node " + n.Name}
	switch {
	case n.State == iapmeshv1.NodeState_NODE_STATE_QUARANTINED:
		w.Kind, w.Since = iapmeshv1.WarningKind_WARNING_KIND_NODE_QUARANTINED, n.StateSince
		w.Text += "is quarantined"
		if s.Stopped {
			w.Text += " and has stopped serving users"
		} else if mayServe(s) {
			w.Text += ", but has not confirmed it and may still be serving users"
		}
	case n.State == iapmeshv1.NodeState_NODE_STATE_EXPIRED:
		w.Text += "is down: it has not reported for more than a day"
	case n.State != iapmeshv1.NodeState_NODE_STATE_ACTIVE:
		return nil
	case Answers(s) && s.Unreached:
		w.Kind = iapmeshv1.WarningKind_WARNING_KIND_NODE_UNREACHED
		w.Text += "is reporting, but the leader cannot connect to it at " + n.Addresses.GetMesh()
	case Answers(s), newLeader, now.Sub(n.StateSince.AsTime()) <= keyring.LiveWithin:
		return nil
	case s.CutOff:
		w.Since, w.CutOff = s.ReportedAt, true
		w.Text += "is running, but cut off: other nodes still see it, but " + silence(s)
		if mayServe(s) {
			w.Text += ", so it may be serving revoked users"
		}
	default:
		w.Since = s.ReportedAt
		w.Text += "is down: " + silence(s)
	}

	if s.Leaving != "" {
		w.Text += "; " + s.Leaving
	}
	return w
}

func silence(s *iapmeshv1.NodeStatus) string {
	if s.ReportedAt == nil {
		return "it has not reported to this leader"
	}
	return "it has not reported since " + phrase.Time(s.ReportedAt.AsTime())
}

// Sort orders warnings by urgency, then kind, then age. Warnings about unavailable nodes are ordered by name
// instead of age, because nodes often fail together.
func Sort(warnings []*iapmeshv1.Warning) {
	rank := func(w *iapmeshv1.Warning) int {
		if warn.AdviceFor(w.Kind).Urgent {
			return 0
		}
		return 1
	}
	slices.SortFunc(warnings, func(a, b *iapmeshv1.Warning) int {
		byName := 0
		switch a.Kind {
		case iapmeshv1.WarningKind_WARNING_KIND_NODE_DOWN, iapmeshv1.WarningKind_WARNING_KIND_NODE_QUARANTINED,
			iapmeshv1.WarningKind_WARNING_KIND_NODE_SILENT:
			byName = cmp.Compare(a.Text, b.Text) // the text starts with the node's name
		}
		return cmp.Or(cmp.Compare(rank(a), rank(b)), cmp.Compare(a.Kind, b.Kind), byName, compareSince(a, b),
			cmp.Compare(a.Subject, b.Subject), cmp.Compare(a.Text, b.Text))
	})
}

func compareSince(a, b *iapmeshv1.Warning) int {
	return a.GetSince().AsTime().Compare(b.GetSince().AsTime())
}

// Some formats the first three names, followed by a count of the rest.
func Some(names []string) string { return phrase.Some(names, 3) }
