package health

import (
	"github.com/iapmesh/iapmesh/internal/text/phrase"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// Condition is a node's health, as reported by the CLI and the console.
type Condition int

// The conditions of a node. The first one that applies wins.
const (
	Inactive    Condition = iota // joining, quarantined or no longer a member
	Silent                       // not reporting to the leader
	Unreachable                  // reporting, but the leader cannot connect to the node
	Draining                     // shutting down, and still serving its open sessions
	Behind                       // missing recent changes
	UpToDate
)

// ConditionOf returns a node's condition. s is nil if the leader does not know the node yet.
func ConditionOf(active bool, s *iapmeshv1.NodeStatus) Condition {
	switch {
	case !active:
		return Inactive
	case !s.GetLive() && !s.GetLeader(): // the leader need not report to itself
		return Silent
	case s.Unreached:
		return Unreachable
	case IsDraining(s):
		return Draining
	case s.Behind > 0:
		return Behind
	}
	return UpToDate
}

// Responding reports whether the node is active and reports to the leader.
func (c Condition) Responding() bool { return c != Inactive && c != Silent }

// Answers reports whether a node in the leader's status is responding.
func Answers(n *iapmeshv1.NodeStatus) bool {
	return ConditionOf(n.Node.GetState() == iapmeshv1.NodeState_NODE_STATE_ACTIVE, n).Responding()
}

// IsMember reports whether a node has neither left the mesh nor been revoked.
func IsMember(n *iapmeshv1.NodeStatus) bool {
	state := n.Node.GetState()
	return state != iapmeshv1.NodeState_NODE_STATE_LEFT && state != iapmeshv1.NodeState_NODE_STATE_REVOKED
}

// IsUp reports whether a node in the leader's status is responding, has not announced a shutdown, and can be
// reached by the leader.
func IsUp(n *iapmeshv1.NodeStatus) bool {
	return Answers(n) && !hasJustStopped(n) && !IsDraining(n) && (n.Leader || !n.Unreached)
}

// IsDraining reports whether a node has been told to stop, and is still running. n may be nil.
func IsDraining(n *iapmeshv1.NodeStatus) bool {
	return n.GetReport().GetDraining() != nil && (n.Live || n.Leader) && !hasJustStopped(n)
}

// DrainingText describes a draining node, as in "draining, 3 open sessions".
func DrainingText(n *iapmeshv1.NodeStatus) string {
	return "draining, " + phrase.Count(int(n.Report.GetDraining().GetOpenSessions()), "open session")
}

// hasJustStopped reports whether a node has shut down, and is not yet considered silent.
func hasJustStopped(n *iapmeshv1.NodeStatus) bool {
	return n.Live && !n.Leader && n.Node.GetAuditLogEnd().GetClosed()
}
