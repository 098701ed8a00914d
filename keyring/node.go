package keyring

import (
	"fmt"
	"slices"
	"strings"
	"time"

	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/internal/text/phrase"
)

// How long a node may be silent before its state changes.
const (
	UnconfirmedAfter = 10 * time.Minute   // from enrolled to left; the key use is refunded
	ExpireAfter      = 24 * time.Hour     // from active to expired
	LeftAfter        = 7 * 24 * time.Hour // from expired to left
)

// SilentAfter is how long a node can go without reporting before the leader sets Node.Silent.
const SilentAfter = time.Minute

// ReasonReturned is the Node.Reason of an active node that came back after being away for more than a day.
const ReasonReturned = "returned after more than a day"

// Values of Node.Reason for a node that was marked as left without confirmation that it had stopped.
const (
	ReasonSilent      = "silent" // silent for a week; also used when the node expires after a day
	ReasonUnconfirmed = "never confirmed"
	// The text of ReasonLeaveAfter must never change, because a node matches on it to learn that it may rejoin.
	ReasonLeaveAfter = "silent for longer than its key allows"
	ReasonLeftBehind = "its log is of before the restoration: it joins anew"
)

// Final reports whether s is a terminal state.
func (s NodeState) Final() bool { return s == NodeLeft || s == NodeRevoked }

func (n Node) to(s NodeState, reason string, now time.Time) Node {
	staysStopped := n.HasStopped() && s.Final()

	n.State, n.Reason, n.StateSince = s, reason, now
	n.UnconfirmedUntil = time.Time{}
	if staysStopped {
		n.UnconfirmedUntil = n.StateSince
	}
	return n
}

// HasStopped reports whether a node that is no longer trusted has confirmed that it stopped serving. The
// confirmation is stored as an unconfirmed period of length zero. Every release clears that period when it
// trusts the node again, so a confirmation cannot outlive the quarantine that it refers to.
func (n *Node) HasStopped() bool {
	return !n.Trusted() && !n.UnconfirmedUntil.IsZero() && n.UnconfirmedUntil.Equal(n.StateSince)
}

// toChecked is like to, but first validates a user-supplied reason.
func (n Node) toChecked(s NodeState, reason string, now time.Time) (Node, error) {
	if err := validText("reason", reason, MaxReason); err != nil {
		return n, err
	}
	return n.to(s, reason, now), nil
}

func nodeConflict(n *Node, what string) error {
	return fault.New(fault.Conflict, "node %s: %s: it is %s (since %s)", n.ID, what, n.State,
		phrase.Time(n.StateSince))
}

// ConfirmNode changes an enrolled node to active. It is a no-op for an active node, so the request can be
// retried after a lost response.
func ConfirmNode(n Node, now time.Time) (Node, error) {
	switch n.State {
	case NodeActive:
		return n, nil
	case NodeEnrolled:
		return n.to(NodeActive, "", now), nil
	}
	return n, nodeConflict(&n, "confirm")
}

// MoveNode updates a node's record with the addresses that the node reports. Addresses are only used to
// locate the node; a peer at that address must still authenticate as the node.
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

// RecoverNode reactivates a node that has authenticated with its key after more than a day away, meaning that
// the node is expired or its certificate expired at least a day ago. It reports whether the node was
// reactivated. Any other node is returned unchanged.
func RecoverNode(n Node, now time.Time) (after Node, returned bool) {
	if n.State == NodeExpired || n.State == NodeActive && now.Sub(n.CertExpiresAt) >= ExpireAfter {
		return n.to(NodeActive, ReasonReturned, now), true
	}
	return n, false
}

// MarkNodeLeft marks a node as left, at the request of the node itself or an operator. A quarantined node
// cannot leave, because sessions signed by a node that has left are still valid. If the node already left
// under its key's leave_after rule, MarkNodeLeft confirms that it is gone, so that it cannot rejoin
// automatically.
func MarkNodeLeft(n Node, reason string, now time.Time) (Node, error) {
	switch {
	case n.LeftByRule():
		return n.toChecked(NodeLeft, reason, n.StateSince)
	case n.State == NodeLeft:
		return n, nil
	case n.State == NodeQuarantined:
		return n, fmt.Errorf("%w. If you trust it, release it first: iapmesh quarantine node %s --undo --reason "+
			"TEXT. Otherwise, revoke it: iapmesh revoke node %[2]s", nodeConflict(&n, "remove"), n.ID)
	case !n.Trusted():
		return n, nodeConflict(&n, "remove")
	}
	return n.toChecked(NodeLeft, reason, now)
}

// QuarantineNode suspends trust in a node until an operator releases it.
func QuarantineNode(n Node, reason string, now time.Time) (Node, error) {
	switch {
	case n.State == NodeQuarantined:
		return n, nil
	case n.State == NodeLeft: // Suggest the ID, because another node may have taken the name.
		return n, fmt.Errorf("%w. If you do not trust it, revoke it: iapmesh revoke node %s",
			nodeConflict(&n, "quarantine"), n.ID)
	case !n.Trusted():
		return n, nodeConflict(&n, "quarantine")
	}
	return n.toChecked(NodeQuarantined, reason, now)
}

// ReleaseNode reactivates a quarantined node at an operator's request.
func ReleaseNode(n Node, now time.Time) (Node, error) {
	if n.State != NodeQuarantined {
		return n, nodeConflict(&n, "release")
	}
	return n.to(NodeActive, "", now), nil
}

// RevokeNode permanently revokes a node, regardless of its current state.
func RevokeNode(n Node, reason string, now time.Time) (Node, error) {
	if n.State == NodeRevoked {
		return n, nil
	}
	return n.toChecked(NodeRevoked, reason, now)
}

// SweepNode applies the state transitions caused by a node's silence. silentSince is the later of the node's
// last report and the time that the caller started accepting reports. Without the latter, a mesh that was
// powered off for a week would remove all its nodes. If returnUse is true, the caller must apply ReturnUse in
// the same commit.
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

// LeavesAt returns the time at which SweepNode marks an expired node as left. The node always gets time to
// return after it expires, even if the leader's clock jumps, for example because its machine was suspended
// for a week.
func (n *Node) LeavesAt(silentSince time.Time) time.Time {
	if since := n.StateSince.Add(-ExpireAfter); since.After(silentSince) {
		return since.Add(LeftAfter)
	}
	return silentSince.Add(LeftAfter)
}

// TokensCount reports whether sessions issued by the node are still accepted. Sessions from a node that has
// left are accepted until they expire.
func (n *Node) TokensCount() bool { return n.Trusted() || n.State == NodeLeft }

func compareID(a, b string) int { return strings.Compare(a, b) }

// AddNodeRole grants a role to an active node. Only the aggregator role can be added, because the other roles
// need secrets, keys or a vote that a node receives only when it joins.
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
