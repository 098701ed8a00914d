package rollout

import (
	"fmt"
	"time"

	"github.com/iapmesh/iapmesh/cluster/health"
	"github.com/iapmesh/iapmesh/internal/text/names"
	"github.com/iapmesh/iapmesh/internal/text/phrase"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node/state"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// unconnectedFor is how long a dial-out proxy may be disconnected before a warning is raised. It is long
// enough that a node that is down gets its own warning first.
const unconnectedFor = keyring.LiveWithin + 5*time.Second

// dialOutWarnings returns warnings for proxies behind NAT that a running node cannot reach, either directly
// or through a relay.
func (t *Tracker) dialOutWarnings(v *state.View) (out []*iapmeshv1.Warning) {
	for n, report := range t.liveReports(v.Keyring.TrustedNodes()) {
		if !n.Addresses.DialOut {
			continue
		}

		var first *iapmeshv1.DialOutLink
		var to []*keyring.Node
		for _, l := range report.GetDialOut().GetLinks() {
			other := v.Keyring.Nodes[l.NodeId]
			if l.Error == "" || l.Relayed || other == nil || !t.Reports.Live(other.ID) && other.ID != t.NodeID ||
				t.Now().Sub(l.Since.AsTime()) < unconnectedFor {
				continue
			}
			to = append(to, other)
			if first == nil {
				first = l
			}
		}

		if first != nil {
			out = append(out, &iapmeshv1.Warning{
				Kind: iapmeshv1.WarningKind_WARNING_KIND_DIAL_OUT, Subject: n.ID, Since: first.Since,
				Command: "iapmesh describe node " + n.Name, Objects: nodeRefs(to),
				Text: fmt.Sprintf("node %s cannot connect to %s: %s", n.Name, someNodes(to), first.Error),
			})
		}
	}
	return out
}

// nameClosedEntrance adds the cause to the warning for a proxy that is down because the tunnel endpoint is
// disabled.
func (t *Tracker) nameClosedEntrance(v *state.View, warnings []*iapmeshv1.Warning) {
	if s := v.Config.Settings; s != nil && s.Entrance != "" {
		return
	}
	for _, w := range warnings {
		if w.Kind != iapmeshv1.WarningKind_WARNING_KIND_NODE_DOWN {
			continue
		}
		if report, _ := t.Reports.Get(w.Subject); report.GetDialOut().GetEntrance() != "" {
			w.Text += "; it connects through the tunnel endpoint, which is disabled: add entrance to Settings again"
		}
	}
}

// clipDialOut truncates a dial-out report, so that a node cannot exhaust the leader's memory.
func clipDialOut(r *iapmeshv1.DialOutReport) {
	if r == nil {
		return
	}
	r.Entrance = clipError(r.Entrance)
	r.Links = r.Links[:min(len(r.Links), health.MaxLinks)]
	for _, l := range r.Links {
		l.NodeId, l.NodeName = phrase.Clip(l.NodeId, names.Max), phrase.Clip(l.NodeName, names.Max)
		l.Error = clipError(l.Error)
	}
}
