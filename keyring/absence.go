package keyring

import "time"

// A remote site, such as a factory on holiday, can be powered off for longer than LeftAfter. A private key (a
// provisioning key for private proxies) may therefore set leave_after to more than a day, and that value then
// replaces LeftAfter. Such a node is called absent while it is expired. An absent node serves no requests
// until it has the current state, so nothing needs to wait for it. See docs/decisions/0085.

// MaxAbsence is the maximum Key.LeaveAfter for a provisioning key that enrolls private proxies.
const MaxAbsence = 365 * 24 * time.Hour

// minListenTime is how long a leader must wait for a report from an absent node before marking it as left,
// because the whole mesh may have been powered off.
const minListenTime = time.Hour

// ReasonReturnedLate is the Node.Reason of a node that came back after more than LeftAfter, and would have
// left the mesh if its key did not allow a longer absence.
const ReasonReturnedLate = "returned after more than seven days"

// AllowsAbsence reports whether the key's leave_after setting overrides LeftAfter.
func (k *Key) AllowsAbsence() bool { return k.Private && k.LeaveAfter > MaxLeaveAfter }

// AllowedAbsence returns how long the key that n is bound to allows n to be silent. It returns 0 if the key
// does not allow an extended absence.
func (s *Snapshot) AllowedAbsence(n *Node) time.Duration {
	if !n.Private {
		return 0
	}
	if k := s.Keys[n.BoundKey]; k != nil && k.AllowsAbsence() {
		return k.LeaveAfter
	}
	return 0
}

// Absent reports whether n has expired after a day of silence and its key allows an extended absence.
func (s *Snapshot) Absent(n *Node) bool { return n.State == NodeExpired && s.AllowedAbsence(n) != 0 }

// LeavesAt is like Node.LeavesAt, but honors the absence that the node's key allows. The absence is measured
// from the time in the node's record and does not restart with each new leader. Otherwise, repeated elections
// would keep a stolen disk valid forever.
func (s *Snapshot) LeavesAt(n *Node, silentSince time.Time) time.Time {
	if !s.Absent(n) {
		return n.LeavesAt(silentSince)
	}
	at := n.StateSince.Add(s.AllowedAbsence(n) - ExpireAfter)
	if listened := silentSince.Add(minListenTime); listened.After(at) {
		return listened
	}
	return at
}

// SweepNode is like the package-level SweepNode, but honors the absence that the node's key allows.
func (s *Snapshot) SweepNode(n Node, silentSince, now time.Time) (after Node, changed, returnUse bool) {
	switch {
	case !s.Absent(&n):
		return SweepNode(n, silentSince, now)
	case silentSince.IsZero() || now.Before(s.LeavesAt(&n, silentSince)):
		return n, false, false
	}
	return n.to(NodeLeft, ReasonSilent, now), true, false
}

// ReleaseNode is like the package-level ReleaseNode, but honors the absence that the node's key allows. If
// the key allows an absence and the node's certificate has been expired for a day, the node becomes absent
// instead of active. As an active node, it would receive the state again without its return being noticed.
func (s *Snapshot) ReleaseNode(n Node, now time.Time) (Node, error) {
	after, err := ReleaseNode(n, now)
	if err == nil && s.AllowedAbsence(&n) != 0 && now.Sub(n.CertExpiresAt) >= ExpireAfter {
		after = after.to(NodeExpired, ReasonSilent, now)
	}
	return after, err
}

// RecoverNode is like the package-level RecoverNode, but also returns a lower bound on how long the node was
// away.
func (s *Snapshot) RecoverNode(n Node, now time.Time) (after Node, absence time.Duration, returned bool) {
	if after, returned = RecoverNode(n, now); !returned {
		return after, 0, false
	}
	if !n.CertExpiresAt.IsZero() {
		absence = now.Sub(n.CertExpiresAt)
	}
	if n.State == NodeExpired {
		absence = max(absence, now.Sub(n.StateSince)+ExpireAfter)
	}
	if absence > LeftAfter && s.AllowedAbsence(&n) != 0 {
		after.Reason = ReasonReturnedLate
	}
	return after, absence, true
}
