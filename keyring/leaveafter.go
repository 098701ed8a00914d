package keyring

import (
	"crypto/ed25519"
	"slices"
	"time"

	"github.com/iapmesh/iapmesh/internal/fault"
)

// Machines in an autoscaling group disappear without leaving the mesh. Their provisioning key can set
// leave_after to remove them after a period of silence. The leader cannot distinguish a terminated machine
// from an unreachable one, so the rule is suspended whenever the silence looks like a network partition. See
// docs/decisions/0021.

// The allowed range of Key.LeaveAfter. A key for private proxies may exceed the maximum; see MaxAbsence.
const (
	MinLeaveAfter = SilentAfter
	MaxLeaveAfter = ExpireAfter
)

const (
	// steadyAfter is how long a node must report continuously before its network is considered healthy. After a
	// partition heals, this gives the other nodes time to resume reporting.
	steadyAfter = time.Minute
	// togetherWithin is the maximum gap between two nodes' last reports for their silence to be attributed to
	// the same cause.
	togetherWithin = time.Minute
)

func validLeaveAfter(r *KeyRequest) error {
	longest := MaxLeaveAfter
	if r.Private {
		longest = MaxAbsence
	}
	switch {
	case r.LeaveAfter == 0:
	case r.LeaveAfter < MinLeaveAfter || r.LeaveAfter > longest:
		return fault.New(fault.Invalid, "leave_after: %v: must be between %v and %v, or %d days for a private key",
			r.LeaveAfter, MinLeaveAfter, MaxLeaveAfter, MaxAbsence/(24*time.Hour))
	case !slices.Contains(r.Grants, RoleProxy):
		return fault.New(fault.Invalid, "leave_after: applies only to proxies, and the key does not "+
			"grant that role")
	}
	return nil
}

// LeaveAfter returns how long n may be silent before its bound key's leave_after rule removes it, or 0 if the
// rule does not apply. The rule applies only to proxy-only nodes, because other roles hold a vote or audit
// records. It also does not apply to a node with an AllowedAbsence.
func (s *Snapshot) LeaveAfter(n *Node) time.Duration {
	k := s.Keys[n.BoundKey]
	if k == nil || !n.OnlyProxy() || k.AllowsAbsence() {
		return 0
	}
	return k.LeaveAfter
}

// Contact summarizes the reports that the leader has received from a trusted node. It covers only the
// leader's current term, and counts only time during which the leader was running.
type Contact struct {
	Node *Node
	Live bool
	For  time.Duration // how long the node has reported continuously if Live, or been silent otherwise
}

// Prospect describes how the leave_after rule applies to a silent node. The node leaves once DueIn is zero
// and neither RegionIsSilent nor MeshIsSilent is set.
type Prospect struct {
	Node  *Node
	DueIn time.Duration // 0 if the node has already been silent for long enough
	// RegionIsSilent keeps the node from leaving because no proxy in its region is reporting steadily.
	RegionIsSilent bool
	// MeshIsSilent keeps the node from leaving because the mesh may be partitioned. It is set if the nodes that
	// went silent at the same time as this node, plus the nodes that only just started reporting, outnumber the
	// nodes that are reporting steadily.
	//
	// Only nodes that went silent at the same time are counted. Otherwise, one large scale-in would disable the
	// rule permanently.
	MeshIsSilent bool
}

// DueToLeave returns the nodes that the leave_after rule should remove now. contacts must cover all trusted
// nodes.
func (s *Snapshot) DueToLeave(contacts []Contact) (due []*Node) {
	for _, p := range s.Prospects(contacts) {
		if p.DueIn == 0 && !p.RegionIsSilent && !p.MeshIsSilent {
			due = append(due, p.Node)
		}
	}
	return due
}

// Prospects returns a Prospect for each silent node that is subject to a leave_after rule. contacts must
// cover all trusted nodes.
//
// A node whose AuditLogEnd is closed has shut down cleanly, so its silence does not suggest a partition. Such
// a node never keeps other nodes from leaving, and is never kept from leaving itself.
func (s *Snapshot) Prospects(contacts []Contact) (out []Prospect) {
	reached := map[string]bool{} // regions with a steadily reporting proxy
	steady, beginning := 0, 0
	var silences []time.Duration
	for _, c := range contacts {
		switch {
		case c.Node.AuditLogEnd.Closed:
		case !c.Live:
			silences = append(silences, c.For)
		case c.For < steadyAfter:
			beginning++
		default:
			steady++
			reached[c.Node.Region] = reached[c.Node.Region] || c.Node.HasRole(RoleProxy)
		}
	}
	slices.Sort(silences)

	for _, c := range contacts {
		after := s.LeaveAfter(c.Node)
		if c.Live || after == 0 || c.Node.State == NodeEnrolled {
			continue
		}

		p := Prospect{Node: c.Node, DueIn: max(after-c.For, 0)}
		if !c.Node.AuditLogEnd.Closed {
			first, _ := slices.BinarySearch(silences, c.For-togetherWithin)
			end, _ := slices.BinarySearch(silences, c.For+togetherWithin+1)
			p.RegionIsSilent, p.MeshIsSilent = !reached[c.Node.Region], end-first+beginning > steady
		}
		out = append(out, p)
	}
	return out
}

// LeaveByRule marks a node returned by DueToLeave as left. mayServe is how long the node could keep serving
// requests if it is merely partitioned.
func LeaveByRule(n Node, mayServe time.Duration, now time.Time) (Node, error) {
	if n.State != NodeActive && n.State != NodeExpired {
		return n, nodeConflict(&n, "apply its key's leave_after")
	}
	n = n.to(NodeLeft, ReasonLeaveAfter, now)
	if mayServe > 0 {
		n.UnconfirmedUntil = now.Add(mayServe)
	}
	return n, nil
}

// LeftByRule reports whether the node left under its key's leave_after rule and has not since been removed by
// an administrator.
func (n *Node) LeftByRule() bool { return n.State == NodeLeft && n.Reason == ReasonLeaveAfter }

// MayStillServe reports whether the node left under its key's leave_after rule but could still be serving
// requests.
func (n *Node) MayStillServe(now time.Time) bool {
	return n.LeftByRule() && now.Before(n.UnconfirmedUntil)
}

// RejoinMessage returns the message that a node signs with its old key when it rejoins after being removed by
// the leave_after rule. successor is the node's new ID.
func RejoinMessage(successor string) []byte { return []byte("iapmesh/rejoin/v1" + successor) }

// SignedFor reports whether signature is this node's signature over the RejoinMessage for the new ID
// successor.
func (n *Node) SignedFor(successor string, signature []byte) bool {
	return len(n.PublicKey) == ed25519.PublicKeySize &&
		ed25519.Verify(n.PublicKey, RejoinMessage(successor), signature)
}
