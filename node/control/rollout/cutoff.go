package rollout

import (
	"slices"
	"sync"
	"time"

	"github.com/iapmesh/iapmesh/cluster/health"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node/checks/links"
	"github.com/iapmesh/iapmesh/node/state"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

const (
	// maxWitnesses is how many reports of one gossip pool are consulted about a silent node.
	maxWitnesses = 5
	// slowGossipSettles replaces gossipSettles between regions, where gossip is slower to detect a failure.
	slowGossipSettles = 2 * gossipSettles
)

// verdict is what other nodes indicate about a node that does not report to the leader.
type verdict int

const (
	noEvidence verdict = iota // the node is reporting, is missing from gossip, or has no witness
	undecided                 // gossip sees the node, but may not have detected a failure yet
	nodeCutOff                // gossip or dials have kept finding the node, so it is running
)

// witnesses distinguishes nodes that are cut off from nodes that have stopped. The leader's own gossip covers
// only its region, so it relies on reports: each node lists the peers that are missing from its gossip, which
// implies that it sees the others. A witnesses value serves one request, and is not safe for concurrent use.
type witnesses struct {
	*Tracker
	view   *state.View
	byPool map[string][]witness // by region, or betweenRegions
	links  func() *links.Survey // computed on first use
}

// witness is a node that reports to the leader and takes part in gossip.
type witness struct {
	node   *keyring.Node
	missed []*keyring.Node // an element is nil if the leader does not know the node
}

func (t *Tracker) newWitnesses(v *state.View) *witnesses {
	return &witnesses{Tracker: t, view: v, byPool: map[string][]witness{},
		links: sync.OnceValue(func() *links.Survey { return t.surveyLinks(v) })}
}

// verdict consults the dials from other regions, and then the witnesses in the node's region. For a control
// node that has no witness there, it consults the other control nodes.
func (ws *witnesses) verdict(n *keyring.Node) verdict {
	switch {
	case n.ID == ws.NodeID || ws.Reports.Live(n.ID):
		return noEvidence
	case ws.links().Answers(n.ID):
		return nodeCutOff
	case n.Addresses.Gossip == "":
		return noEvidence
	}

	pool, settles := ws.in(n.Region), gossipSettles
	if len(pool) == 0 && n.HasRole(keyring.RoleControl) {
		pool, settles = ws.in(betweenRegions), slowGossipSettles
	}
	seen, missed := 0, 0
	for _, w := range pool {
		switch {
		case slices.Contains(w.missed, n):
			missed++
		case w.covers(n):
			seen++
		}
	}
	if seen == 0 || seen < missed {
		return noEvidence
	}

	report, _ := ws.Reports.Get(n.ID)
	_, leading := ws.Leading()
	silence := min(ws.since(report.At), ws.since(leading), ws.since(n.StateSince))
	switch shutDown := ws.AuditLogEnd(n).Closed; {
	// The node shut down so recently that gossip may still list it, which does not prove that it has restarted.
	case shutDown && silence < slowGossipSettles:
		return noEvidence
	case silence < settles:
		return undecided
	}
	return nodeCutOff
}

func (ws *witnesses) since(at time.Time) time.Duration { return ws.Now().Sub(at) }

// in returns the witnesses in a gossip pool.
func (ws *witnesses) in(pool string) []witness {
	if found, known := ws.byPool[pool]; known {
		return found
	}

	nodes := ws.view.Keyring.NodesIn(pool)
	if pool == betweenRegions {
		nodes = ws.view.Keyring.ControlNodes()
	}
	var found []witness
	for n, report := range ws.liveReports(nodes) {
		if !listsGaps(n, report) || ws.since(report.GetStartedAt().AsTime()) < gossipSettles {
			continue
		}

		w := witness{node: n}
		for _, gap := range report.GetWarnings() {
			if gap.Kind == iapmeshv1.WarningKind_WARNING_KIND_GOSSIP {
				w.missed = append(w.missed, ws.view.Keyring.Nodes[gap.Subject])
			}
		}
		found = append(found, w)
		if len(found) == maxWitnesses {
			break
		}
	}

	ws.byPool[pool] = found
	return found
}

// listsGaps reports whether a node's report is guaranteed to list the peers that are missing from its gossip.
func listsGaps(n *keyring.Node, report Report) bool {
	return n.Addresses.Gossip != "" && !n.Private && report.GetProblem() == "" &&
		len(report.GetWarnings()) < health.MaxReported
}

// covers reports whether the witness would list n if n were missing from its gossip. A list that has reached
// its size limit may omit nodes whose certificates are older than the last listed node's certificate.
func (w witness) covers(n *keyring.Node) bool {
	if !health.Gossips(w.node, n) {
		return false
	}
	if len(w.missed) < health.MaxGossipGaps {
		return true
	}

	last := w.missed[len(w.missed)-1]
	return last != nil && n.CertExpiresAt.After(last.CertExpiresAt)
}

// noteUndecided adds a caveat to node-down warnings during the few seconds before gossip can confirm them.
func (ws *witnesses) noteUndecided(warnings []*iapmeshv1.Warning) {
	for _, w := range warnings {
		n := ws.view.Keyring.Nodes[w.Subject]
		if w.Kind == iapmeshv1.WarningKind_WARNING_KIND_NODE_DOWN && n != nil && ws.verdict(n) == undecided {
			w.Text += "; gossip has not confirmed this yet"
		}
	}
}

// addTimeLeft adds to the warnings about silent proxies how long max_staleness lets them serve. The leader
// cannot tell whether a proxy still follows another control node, so it assumes the worst.
func (t *Tracker) addTimeLeft(v *state.View, warnings []*iapmeshv1.Warning) {
	// Thousands of proxies may be silent, but they have few route selectors and fall silent together.
	type cohort struct {
		selector string
		age      time.Duration
	}
	texts := map[cohort]string{}

	for _, w := range warnings {
		n := v.Keyring.Nodes[w.Subject]
		if w.Kind != iapmeshv1.WarningKind_WARNING_KIND_NODE_DOWN || n == nil || !n.HasRole(keyring.RoleProxy) {
			continue
		}
		report, reported := t.Reports.Get(n.ID)
		if !reported || !w.CutOff && t.AuditLogEnd(n).Closed {
			continue
		}

		c := cohort{n.RouteSelector, t.Now().Sub(report.At).Round(keyring.LiveWithin)}
		if _, done := texts[c]; !done {
			texts[c] = v.Config.Staleness(c.selector, max(c.age, 0), true).String()
		}
		if texts[c] != "" {
			w.Text += "; if it runs without any control node, " + texts[c]
		}
	}
}
