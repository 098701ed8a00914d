package rollout

import (
	"time"

	"github.com/iapmesh/iapmesh/audit"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node/state"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// HearAuditLogEnd notes how far a node says that its audit log reaches. An end that is nil or impossible
// means that the node runs, and does not say. Unlike Set, it does not make the node count as live.
func (r *Reports) HearAuditLogEnd(node string, said *iapmeshv1.AuditLogEnd) {
	end := keyring.AuditLogEnd{At: r.now()}
	_, err := audit.ParseRun(said.GetRun())
	if err == nil && said.Run != audit.EndOfLog && said.Stored <= said.Size {
		end.Run, end.Size, end.Stored, end.Closed = said.Run, said.Size, said.Stored, said.Closed
	}
	r.mu.Lock()
	defer r.mu.Unlock()
	if r.ends[node].Closed != end.Closed { // the next leader must know of a shutdown, and of a restart
		r.heard.News++
		r.notify()
	}
	r.ends[node] = end
}

// auditLogEnd is what a node has said last, unless that was before a time.
func (r *Reports) auditLogEnd(node string, since time.Time) (keyring.AuditLogEnd, bool) {
	r.mu.Lock()
	defer r.mu.Unlock()
	end, ok := r.ends[node]
	return end, ok && !end.At.Before(since)
}

// AuditLogEnd is the newest that the leader knows of the end of a node's audit log: what the node has told
// this leader, or else what its record says.
func (t *Tracker) AuditLogEnd(n *keyring.Node) keyring.AuditLogEnd {
	_, since := t.Leading() // another leader may have heard more than this one did in an earlier term
	heard, ok := t.Reports.auditLogEnd(n.ID, since)
	switch {
	case !ok:
		return n.AuditLogEnd
	case heard.Run == "": // it went back to an older release: the record is only a lower bound
		known := n.AuditLogEnd
		known.Closed = false
		return known
	}
	return heard
}

// NodeWithEnd is a node as the API shows it, with AuditLogEnd.
func (t *Tracker) NodeWithEnd(n *keyring.Node) *iapmeshv1.Node {
	newest := *n
	newest.AuditLogEnd = t.AuditLogEnd(n)
	return state.NodeProto(&newest)
}
