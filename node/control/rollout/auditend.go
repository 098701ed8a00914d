package rollout

import (
	"time"

	"github.com/iapmesh/iapmesh/audit"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node/state"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// HearAuditLogEnd records the end of a node's audit log, as reported by that node. A nil or invalid end means
// that the node is running but its log position is unknown. Unlike Set, it does not mark the node as live.
func (r *Reports) HearAuditLogEnd(node string, reported *iapmeshv1.AuditLogEnd) {
	end := keyring.AuditLogEnd{At: r.now()}
	_, err := audit.ParseRun(reported.GetRun())
	if err == nil && reported.Run != audit.EndOfLog && reported.Stored <= reported.Size {
		end.Run, end.Size, end.Stored, end.Closed = reported.Run, reported.Size, reported.Stored, reported.Closed
	}
	r.mu.Lock()
	defer r.mu.Unlock()
	if r.ends[node].Closed != end.Closed { // the next leader must learn of shutdowns and restarts
		r.heard.News++
		r.notify()
	}
	r.ends[node] = end
}

// auditLogEnd returns the log end that a node last reported. It returns false if the node has reported none
// at or after since.
func (r *Reports) auditLogEnd(node string, since time.Time) (keyring.AuditLogEnd, bool) {
	r.mu.Lock()
	defer r.mu.Unlock()
	end, ok := r.ends[node]
	return end, ok && !end.At.Before(since)
}

// AuditLogEnd returns the latest known end of a node's audit log. It uses the node's last report to this
// leader, and falls back to the node's record.
func (t *Tracker) AuditLogEnd(n *keyring.Node) keyring.AuditLogEnd {
	// Ignore reports from an earlier term, because another leader may have received newer ones.
	_, since := t.Leading()
	reported, ok := t.Reports.auditLogEnd(n.ID, since)
	switch {
	case !ok:
		return n.AuditLogEnd
	// The node was downgraded to a release that reports no log end, so its record is only a lower bound.
	case reported.Run == "":
		known := n.AuditLogEnd
		known.Closed = false
		return known
	}
	return reported
}

// NodeWithEnd converts a node to its API form, with the log end that AuditLogEnd returns.
func (t *Tracker) NodeWithEnd(n *keyring.Node) *iapmeshv1.Node {
	newest := *n
	newest.AuditLogEnd = t.AuditLogEnd(n)
	return state.NodeProto(&newest)
}
