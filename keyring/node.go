package keyring

import (
	"fmt"
	"slices"
	"strings"
	"time"

	"github.com/iapmesh/iapmesh/internal/fault"
)

// After how long a silent node changes state.
const (
	UnconfirmedAfter = 10 * time.Minute   // enrolled → left, its use returned
	ExpireAfter      = 24 * time.Hour     // active → expired
	LeftAfter        = 7 * 24 * time.Hour // expired → left
)

// SilentAfter is how long the leader hears nothing of a node until it has set Node.Silent.
const SilentAfter = time.Minute

// ReasonReturned is the reason of an active node that was away.
const ReasonReturned = "returned after more than a day"

// Why a node leaves without anybody's word that it was stopped.
const (
	ReasonSilent      = "silent" // for a week; also why it expires before
	ReasonUnconfirmed = "never confirmed"
	// ReasonLeaveAfter never changes: a node learns from this text that it may join anew.
	ReasonLeaveAfter = "silent for longer than its key allows"
	ReasonLeftBehind = "its log is of before the restoration: it joins anew"
)

// Final says that no node leaves that state.
func (s NodeState) Final() bool { return s == NodeLeft || s == NodeRevoked }

func (n Node) to(s NodeState, reason string, now time.Time) Node {
	n.State, n.Reason, n.StateSince = s, reason, now
	n.UnconfirmedUntil = time.Time{}
	return n
}

// toFor is to, for a reason that somebody wrote.
func (n Node) toFor(s NodeState, reason string, now time.Time) (Node, error) {
	if err := validText("reason", reason, MaxReason); err != nil {
		return n, err
	}
	return n.to(s, reason, now), nil
}

func nodeConflict(n *Node, what string) error {
	return fault.New(fault.Conflict, "node %s: %s: it is %s (since %s)", n.ID, what, n.State,
		stamp(n.StateSince))
}

// ConfirmNode turns enrolled into active. An active node stays as it is, so that a lost reply does no harm.
func ConfirmNode(n Node, now time.Time) (Node, error) {
	switch n.State {
	case NodeActive:
		return n, nil
	case NodeEnrolled:
		return n.to(NodeActive, "", now), nil
	}
	return n, nodeConflict(&n, "confirm")
}

// MoveNode gives a node the addresses that it reports of itself. They say where to look for it and nothing
// more: whoever answers there has to prove that it is the node.
func MoveNode(n Node, to Addresses) (Node, error) {
	switch {
	case !n.Trusted():
		return n, nodeConflict(&n, "change its addresses")
	case to.DialOut != n.Addresses.DialOut:
		return n, fault.New(fault.Invalid, "node %s cannot change dial_out: it has to join again", n.ID)
	case to.Mesh == "" && !to.DialOut:
		return n, fault.New(fault.Invalid, "node %s does not report a mesh address", n.ID)
	}
	if err := to.Validate(); err != nil {
		return n, fmt.Errorf("node %s: %w", n.ID, err)
	}
	n.Addresses = to
	return n, nil
}

// RecoverNode lets a node return that was away for more than a day and has proved its key: it has expired, or
// its certificate expired a day ago. It reports whether that was so; other nodes stay as they are.
func RecoverNode(n Node, now time.Time) (after Node, returned bool) {
	if n.State == NodeExpired || n.State == NodeActive && now.Sub(n.CertExpiresAt) >= ExpireAfter {
		return n.to(NodeActive, ReasonReturned, now), true
	}
	return n, false
}

// MarkNodeLeft makes a node leave: it leaves, or an operator says so. A quarantined one cannot leave,
// because what a node has signed that has left still counts. Of one that LeftByRule, this confirms that it is
// gone: it does not join anew by itself.
func MarkNodeLeft(n Node, reason string, now time.Time) (Node, error) {
	switch {
	case n.LeftByRule():
		return n.toFor(NodeLeft, reason, n.StateSince)
	case n.State == NodeLeft:
		return n, nil
	case n.State == NodeQuarantined:
		return n, fmt.Errorf("%w. If you trust it, release it first: iapmesh quarantine node %s --undo --reason "+
			"TEXT. Otherwise, revoke it: iapmesh revoke node %[2]s", nodeConflict(&n, "remove"), n.ID)
	case !n.Trusted():
		return n, nodeConflict(&n, "remove")
	}
	return n.toFor(NodeLeft, reason, now)
}

// QuarantineNode cuts a node off until an operator releases it.
func QuarantineNode(n Node, reason string, now time.Time) (Node, error) {
	switch {
	case n.State == NodeQuarantined:
		return n, nil
	case n.State == NodeLeft: // by its id: another node may have the name now
		return n, fmt.Errorf("%w. If you do not trust it, revoke it: iapmesh revoke node %s",
			nodeConflict(&n, "quarantine"), n.ID)
	case !n.Trusted():
		return n, nodeConflict(&n, "quarantine")
	}
	return n.toFor(NodeQuarantined, reason, now)
}

// ReleaseNode turns quarantined into active, on an operator's word.
func ReleaseNode(n Node, now time.Time) (Node, error) {
	if n.State != NodeQuarantined {
		return n, nodeConflict(&n, "release")
	}
	return n.to(NodeActive, "", now), nil
}

// RevokeNode revokes a node, for good, from any state.
func RevokeNode(n Node, reason string, now time.Time) (Node, error) {
	if n.State == NodeRevoked {
		return n, nil
	}
	return n.toFor(NodeRevoked, reason, now)
}

// SweepNode does what silence does. silentSince is when the node was last heard or when the caller began to
// listen, whichever is later: else a mesh that was off for a week would dismiss all its nodes. returnUse asks
// for ReturnUse in the same commit.
func SweepNode(n Node, silentSince, now time.Time) (after Node, changed, returnUse bool) {
	silent := now.Sub(silentSince)
	switch {
	case n.State == NodeEnrolled && now.Sub(n.EnrolledAt) >= UnconfirmedAfter:
		return n.to(NodeLeft, ReasonUnconfirmed, now), true, true
	case silentSince.IsZero():
		return n, false, false
	case n.State == NodeActive && silent >= ExpireAfter:
		return n.to(NodeExpired, ReasonSilent, now), true, false
	case n.State == NodeExpired && !now.Before(n.LeavesAt(silentSince)):
		return n.to(NodeLeft, ReasonSilent, now), true, false
	}
	return n, false, false
}

// LeavesAt is when SweepNode lets an expired node leave. However the clock of a leader jumps, as it does when
// its machine has slept for a week, nobody leaves who had no time to come back.
func (n *Node) LeavesAt(silentSince time.Time) time.Time {
	if since := n.StateSince.Add(-ExpireAfter); since.After(silentSince) {
		return since.Add(LeftAfter)
	}
	return silentSince.Add(LeftAfter)
}

// TokensCount reports whether sessions that the node minted still count: also those of one that has left,
// until they expire.
func (n *Node) TokensCount() bool { return n.Trusted() || n.State == NodeLeft }

func compareID(a, b string) int { return strings.Compare(a, b) }

// AddNodeRole grants a role to an active node. Only the aggregator's can be added: the other roles come with
// secrets, keys and a vote, which a node gets when it joins.
func AddNodeRole(n Node, role Role) (Node, error) {
	switch {
	case role != RoleAggregator:
		return n, fault.New(fault.Invalid, "only the aggregator role can be added to a node. For other roles, "+
			"rejoin the node with an empty data_dir and a key that grants them")
	case n.Private:
		return n, fault.New(fault.Invalid, "node %s is private: it can only be a proxy", n.Name)
	case n.Addresses.DialOut:
		return n, fault.New(fault.Invalid, "node %s dials out, but an aggregator must accept inbound "+
			"connections from other nodes",
			n.Name)
	case n.State != NodeActive:
		return n, fault.New(fault.Conflict, "node %s is %s: only an active node can be "+
			"granted a role", n.Name, n.State)
	case !n.HasRole(role):
		n.Roles = slices.Sorted(slices.Values(append(slices.Clone(n.Roles), role)))
	}
	return n, nil
}
