package rollout

import (
	"slices"
	"time"

	"github.com/iapmesh/iapmesh/cluster/health"
	"github.com/iapmesh/iapmesh/internal/diag"
	"github.com/iapmesh/iapmesh/internal/diag/warn"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node/state"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// behindFor is how long a node must lack a change before a summary lists the node. Every node lags briefly
// after each change.
const behindFor = 5 * time.Second

// census holds the data about nodes that is gathered for one status request.
type census struct {
	*Tracker
	term      uint64
	view      *state.View
	members   map[string]Voter
	newLeader bool              // the leader has not had time to reach all nodes
	present   int               // number of nodes that have neither left nor been revoked
	leaving   map[string]string // cached result of Leaving; nil until first needed
	gossip    *witnesses
}

func (c *census) isLarge() bool { return c.present > health.ManyNodes }

// addNodes adds the requested nodes to out. For a summary of a large mesh, it also adds per-region totals.
func (c *census) addNodes(out *iapmeshv1.Status, req *iapmeshv1.GetStatusRequest) {
	k, omitGone, sumUp := c.view.Keyring, req.GetSummary() || req.GetOmitGone(), req.GetSummary() && c.isLarge()
	listed, answering := []*keyring.Node(nil), health.Upstreams{}

	for _, name := range k.Regions() {
		region := &iapmeshv1.RegionStatus{Name: name}
		for _, n := range k.NodesIn(name) {
			if n.State.Final() {
				continue
			}

			report, _ := c.Reports.Get(n.ID)
			live := c.Reports.Live(n.ID)
			if live && n.Trusted() && n.HasRole(keyring.RoleProxy) {
				answering.Merge([]byte(report.answering))
			}
			if !sumUp || !c.count(region, n, report, live) || name == req.GetRegion() {
				listed = append(listed, n)
			}
		}
		if region.Nodes > 0 {
			out.Regions = append(out.Regions, region)
		}
	}

	if omitGone {
		out.NodesGone = uint32(len(k.Nodes) + len(k.Former) - c.present)
		slices.SortFunc(listed, keyring.CompareNodes)
	} else {
		listed = k.AllNodesByRegion()
	}

	for _, n := range listed {
		out.Nodes = append(out.Nodes, c.statusOf(n))
	}
	out.AnsweringUpstreams = answering.Bytes()
}

// count adds a node to its region's totals. It reports whether the node can be omitted from the node list,
// which is the case for a healthy node with only the proxy role.
func (c *census) count(region *iapmeshv1.RegionStatus, n *keyring.Node, report Report, live bool) bool {
	active := n.State == keyring.NodeActive
	answers := active && (live || n.ID == c.NodeID)
	behind, since := 0, time.Time{}
	if answers && report.NodeReport != nil {
		behind, since = c.Behind(c.view, state.RevisionOf(report.GetRevision()))
		region.Sessions += report.GetSessions()
		region.RequestsPerSecond += report.GetRequestsPerSecond()
	}

	add := func(counter *uint32, cond bool) {
		if cond {
			*counter++
		}
	}

	add(&region.Nodes, true)
	add(&region.Active, active)
	add(&region.Up, answers && (n.ID == c.NodeID || !c.unreached(n)))
	add(&region.Behind, behind > 0)
	add(&region.Proxies, n.HasRole(keyring.RoleProxy))
	add(&region.Serving, n.HasRole(keyring.RoleProxy) && answers)

	return n.OnlyProxy() && answers && (behind == 0 || c.Now().Sub(since) < behindFor) &&
		report.GetProblem() == "" && len(report.GetFailingUpstreams()) == 0 && report.GetDraining() == nil &&
		report.GetAuditLagMs() <= uint64(health.MaxAuditLag.Milliseconds())
}

func (c *census) unreached(n *keyring.Node) bool { return !c.members[n.ID].Reached() && !c.newLeader }

func (c *census) statusOf(n *keyring.Node) *iapmeshv1.NodeStatus {
	verdict := c.gossip.verdict(n)
	s := &iapmeshv1.NodeStatus{
		Node: c.NodeWithEnd(n), Live: c.Reports.Live(n.ID), Leader: n.ID == c.NodeID, Voter: c.members[n.ID].Voter,
		Unreached: c.unreached(n), Stopped: c.hasStopped(n),
		CutOff: verdict == nodeCutOff, MaybeCutOff: verdict == undecided,
	}

	if report, ok := c.Reports.Get(n.ID); ok {
		s.Report, s.ReportedAt = report.NodeReport, state.Stamp(report.At)
		if c.isLarge() { // Status.Warnings lists the objects once, so thousands of reports need not repeat them
			s.Report = warn.WithoutObjects(s.Report)
		}
		behind, _ := c.Behind(c.view, state.RevisionOf(report.GetRevision()))
		s.Behind = uint64(behind)
	}

	if n.Trusted() && !s.Live && !s.Leader && c.Leaving != nil {
		if c.leaving == nil {
			c.leaving = c.Leaving(c.view)
		}
		s.Leaving = c.leaving[n.ID]
	}
	return s
}

// mergeWarnings merges the warnings about dead proxies, which the node list already shows. Only the full
// status of a small mesh is left unmerged. The summary of a large mesh also merges the warnings about regions
// and running proxies, except in the requested region. Warnings about control nodes and aggregators are never
// merged.
func (c *census) mergeWarnings(
	all []*iapmeshv1.Warning, req *iapmeshv1.GetStatusRequest,
) []*iapmeshv1.Warning {
	if !c.isLarge() && !req.GetSummary() && !req.GetOmitGone() {
		return all
	}

	sumUp := req.GetSummary() && c.isLarge()
	all = health.MergeNodeWarnings(all, func(w *iapmeshv1.Warning) string {
		n := c.view.Keyring.Nodes[w.Subject]
		if w.Code == diag.WarnRemovedProxy { // each has its own command
			return ""
		}
		if n != nil && n.OnlyProxy() && (isDead(n, w) || sumUp && n.Region != req.GetRegion()) {
			return n.Region
		}
		return ""
	})

	if !sumUp {
		return all
	}
	return health.MergeRegionWarnings(all, func(w *iapmeshv1.Warning) bool {
		return w.Subject != req.GetRegion() && (w.Kind == iapmeshv1.WarningKind_WARNING_KIND_REGION_DOWN ||
			w.Kind == iapmeshv1.WarningKind_WARNING_KIND_GOSSIP && c.view.Keyring.NodesIn(w.Subject) != nil)
	})
}

// isDead reports whether a warning is about a node that is not serving.
func isDead(n *keyring.Node, w *iapmeshv1.Warning) bool {
	return n.State != keyring.NodeActive || w.Kind == iapmeshv1.WarningKind_WARNING_KIND_NODE_DOWN
}
