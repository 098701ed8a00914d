package provision

import (
	"fmt"
	"time"

	"github.com/iapmesh/iapmesh/internal/text/phrase"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node/state"
)

// newLeaderPeriod is how long a new leader cannot tell whether a node's silence is due to a partition. Nodes
// need a few seconds to find the leader, and must then report for a minute.
const newLeaderPeriod = keyring.LiveWithin + time.Minute

// ExplainLeaving returns a message for each silent node whose key has leave_after, keyed by node ID. The
// message says when DismissSilentProxies will remove the node, or why it will not.
func (s *Service) ExplainLeaving(v *state.View) map[string]string {
	const paused = "its key's --leave-after is paused "
	out, trusted := map[string]string{}, v.Keyring.TrustedNodes()
	for _, n := range trusted {
		if k := v.Keyring.Keys[n.BoundKey]; k != nil && k.LeaveAfter != 0 && !n.OnlyProxy() {
			out[n.ID] = "its key's --leave-after applies only to proxy-only nodes"
		}
	}

	_, leadingSince := s.Leading()
	now := s.Now()
	newLeader, restored := now.Sub(leadingSince) < newLeaderPeriod, v.Keyring.Unconfirmed() != nil
	for _, p := range v.Keyring.Prospects(s.contacts(trusted)) {
		count, unit, _ := phrase.LargestUnit(p.DueIn)
		text := fmt.Sprintf("its key's --leave-after will remove it in %s, at %s", phrase.Count(count, unit),
			phrase.Time(now.Add(p.DueIn)))

		report, _ := s.Reports.Get(p.Node.ID)
		switch {
		case restored:
			text = paused + "until the restore is confirmed"
		case p.RegionIsSilent && !newLeader:
			text = paused + "until a proxy in " + p.Node.Region + " has reported for a minute"
		case p.MeshIsSilent && !newLeader:
			text = paused + "until more nodes have reported for a minute: most stopped reporting at the same " +
				"time, or are new"
		case p.DueIn == 0 && (p.RegionIsSilent || p.MeshIsSilent):
			text = paused + "until the nodes have reported to the new leader for a minute"
		case p.DueIn == 0:
			text = "its key's --leave-after will remove it within seconds"
		case report.At.Before(leadingSince) && !p.Node.EnrolledAt.After(leadingSince):
			text += " (a new leader restarts the timer)"
		}

		if end := p.Node.AuditLogEnd; end.Closed {
			text = "it shut down at " + phrase.Time(end.At) + " and has not reported since; " + text
		}
		out[p.Node.ID] = text
	}
	return out
}
