package keyring

import "time"

// A factory's holiday is longer than LeftAfter. So the leave_after of a private key may be longer than a day,
// and then takes the place of LeftAfter. While such a node is expired, it is absent: it serves nobody before
// it has the present state, and so nothing waits for it. See docs/decisions/0085.

// MaxAbsence bounds Key.LeaveAfter of a private key.
const MaxAbsence = 365 * 24 * time.Hour

// listenFor is how long a leader must have listened in vain before an absent node leaves: the mesh itself may
// have been off.
const listenFor = time.Hour

// ReasonReturnedLate is the reason of an active node that only its key has kept from leaving.
const ReasonReturnedLate = "returned after more than seven days"

// AllowsAbsence reports whether the key's leave_after takes the place of LeftAfter.
func (k *Key) AllowsAbsence() bool { return k.Private && k.LeaveAfter > MaxLeaveAfter }

// AllowedAbsence is how long a node may be silent by the key to which it is bound; 0: the key does not say.
func (s *Snapshot) AllowedAbsence(n *Node) time.Duration {
	if !n.Private {
		return 0
	}
	if k := s.Keys[n.BoundKey]; k != nil && k.AllowsAbsence() {
		return k.LeaveAfter
	}
	return 0
}

// Absent reports whether a node has been silent for a day, and its key allows that.
func (s *Snapshot) Absent(n *Node) bool { return n.State == NodeExpired && s.AllowedAbsence(n) != 0 }

// LeavesAt is Node.LeavesAt, by the node's key. An absence is counted from the record, not anew by each
// leader: otherwise elections would keep a stolen disk valid for ever.
func (s *Snapshot) LeavesAt(n *Node, silentSince time.Time) time.Time {
	if !s.Absent(n) {
		return n.LeavesAt(silentSince)
	}
	at := n.StateSince.Add(s.AllowedAbsence(n) - ExpireAfter)
	if listened := silentSince.Add(listenFor); listened.After(at) {
		return listened
	}
	return at
}

// SweepNode is the function of that name, by the node's key.
func (s *Snapshot) SweepNode(n Node, silentSince, now time.Time) (after Node, changed, returnUse bool) {
	switch {
	case !s.Absent(&n):
		return SweepNode(n, silentSince, now)
	case silentSince.IsZero() || now.Before(s.LeavesAt(&n, silentSince)):
		return n, false, false
	}
	return n.to(NodeLeft, ReasonSilent, now), true, false
}

// ReleaseNode is the function of that name. A node that may be absent, and has not renewed its certificate
// for a day, is absent after it: an active node gets the state without a return that anybody sees.
func (s *Snapshot) ReleaseNode(n Node, now time.Time) (Node, error) {
	after, err := ReleaseNode(n, now)
	if err == nil && s.AllowedAbsence(&n) != 0 && now.Sub(n.CertExpiresAt) >= ExpireAfter {
		after = after.to(NodeExpired, ReasonSilent, now)
	}
	return after, err
}

// RecoverNode is the function of that name, and says how long the node was away at least.
func (s *Snapshot) RecoverNode(n Node, now time.Time) (after Node, away time.Duration, returned bool) {
	if after, returned = RecoverNode(n, now); !returned {
		return after, 0, false
	}
	if !n.CertExpiresAt.IsZero() {
		away = now.Sub(n.CertExpiresAt)
	}
	if n.State == NodeExpired {
		away = max(away, now.Sub(n.StateSince)+ExpireAfter)
	}
	if away > LeftAfter && s.AllowedAbsence(&n) != 0 {
		after.Reason = ReasonReturnedLate
	}
	return after, away, true
}
