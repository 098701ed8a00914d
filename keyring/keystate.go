package keyring

import (
	"crypto/ed25519"
	"slices"
	"time"

	"github.com/iapmesh/iapmesh/internal/fault"
)

func keyConflict(k *Key, what string) error {
	return fault.New(fault.Conflict, "key %s: %s: it is %s", k.ID, what, k.State)
}

// ActivateKey changes a pending key to active. It returns Denied if the key is awaiting approval, and
// Conflict if the key is not pending. It also returns Conflict for a key proposed by a rotator, because only
// CompleteRotation knows that the key's secret has been stored.
func ActivateKey(k Key, now time.Time) (Key, error) {
	switch {
	case k.State != KeyPending || k.Proposed():
		return k, keyConflict(&k, "activate")
	case k.AwaitsApproval():
		return k, refuseUnapproved(&k)
	}
	k.State = KeyActive
	k, _ = SweepKey(k, now)
	return k, nil
}

// SuspendKey suspends an active key, so that no node can join with it until it is resumed. Nodes that have
// already enrolled are unaffected.
func SuspendKey(k Key, reason string) (Key, error) {
	if k.State != KeyActive {
		return k, keyConflict(&k, "suspend")
	}
	if err := validText("reason", reason, MaxReason); err != nil {
		return k, err
	}
	k.State, k.Reason = KeySuspended, reason
	return k, nil
}

// ResumeKey reactivates a suspended key, and applies any expiry that happened in the meantime. predecessor is
// the key's predecessor, or nil if it has none.
//
// A restore can also suspend keys that were not active, and those return to their earlier state. A key that
// is awaiting approval or whose secret was never stored becomes pending, and a key with a successor becomes
// retiring.
func ResumeKey(k Key, predecessor *Key, now time.Time) (Key, error) {
	if k.State != KeySuspended {
		return k, keyConflict(&k, "resume")
	}
	completed := predecessor != nil && predecessor.ID == k.Predecessor && predecessor.Successor == k.ID
	k.State, k.Reason = KeyActive, ""
	switch {
	case k.NeedsApproval && k.ApprovedAt.IsZero(), k.ProposedBy != "" && !completed:
		k.State = KeyPending
	case k.Successor != "":
		k.State = KeyRetiring
	}
	k, _ = SweepKey(k, now)
	return k, nil
}

// SweepKey applies the automatic state transitions, from active to expired or exhausted, and from retiring to
// retired. It reports whether the key changed.
func SweepKey(k Key, now time.Time) (Key, bool) {
	switch {
	case k.State == KeyActive && over(k.ExpiresAt, now):
		k.State = KeyExpired
	case k.State == KeyActive && k.usedUp():
		k.State = KeyExhausted
	case k.State == KeyRetiring && over(k.GraceUntil, now):
		k.State = KeyRetired
	default:
		return k, false
	}
	return k, true
}

// RotateRequest holds the parameters for rotating a provisioning key.
type RotateRequest struct {
	SuccessorPublicKey ed25519.PublicKey
	Grace              time.Duration // how long the old key still admits nodes; 0 means no grace period
	TTL                time.Duration // the successor's lifetime; defaults to the old key's lifetime
	NeedsApproval      bool          // the successor takes over only once it is approved
	By                 string
	Now                time.Time
}

// RotateKey creates a successor with the same name, scope and schedule and a use count of zero, and starts
// retiring k. Only an active, exhausted or expired key can be rotated. If the successor needs approval, k
// stays unchanged until the successor is approved.
func RotateKey(k Key, r RotateRequest) (predecessor, successor Key, err error) {
	if !k.succeedable() {
		return k, Key{}, keyConflict(&k, "rotate")
	}
	if r.Grace < 0 || r.Grace > MaxGrace {
		return k, Key{}, fault.New(fault.Invalid, "grace: %v is too long: at most %v", r.Grace, MaxGrace)
	}
	if successor, err = succeed(&k, r); err != nil {
		return k, Key{}, err
	}
	if r.NeedsApproval {
		successor.ApprovalGrace = r.Grace
		return k, successor, nil
	}
	return retire(k, &successor, r.Grace, r.Now), successor, nil
}

// RevokeRequest holds the parameters for revoking a provisioning key.
type RevokeRequest struct {
	Cascade Cascade
	Reason  string
	By      string
	Now     time.Time

	// Unconfirmed is the restore awaiting confirmation, or nil. The cascade also covers nodes quarantined by
	// that restore, so confirming it cannot release them.
	Unconfirmed *Restoration
}

// strength ranks the cascade modes from 1 (keep) to 3 (kill). It returns 0 for an unknown mode.
func (c Cascade) strength() int {
	return slices.Index([]Cascade{CascadeKeep, CascadeQuarantine, CascadeKill}, c) + 1
}

// RevokeKey permanently revokes the key. It also returns the updated records of the nodes that the cascade
// affects. nodes must be the result of Snapshot.NodesUnder. An already revoked key may be revoked again
// with the same or a stronger cascade, and keeps its original revocation time and reason.
func RevokeKey(k Key, nodes []*Node, r RevokeRequest) (Key, []Node, error) {
	switch {
	case r.Cascade.strength() == 0:
		return k, nil, fault.New(fault.Invalid, "cascade %.40q: must be keep, quarantine or kill",
			string(r.Cascade))
	case k.State == KeyRevoked && r.Cascade.strength() < k.Cascade.strength():
		return k, nil, fault.New(fault.Conflict, "key %s: already revoked with cascade %s", k.ID, k.Cascade)
	}
	if err := validText("reason", r.Reason, MaxReason); err != nil {
		return k, nil, err
	}

	if k.State != KeyRevoked {
		k.State, k.RevokedAt, k.RevokedBy, k.Reason = KeyRevoked, r.Now, r.By, r.Reason
	}
	k.Cascade = r.Cascade

	var changed []Node
	for _, n := range nodes {
		if after, ok := cascadeTo(*n, &r, "key "+k.ID+" revoked"); ok {
			changed = append(changed, after)
		}
	}
	slices.SortFunc(changed, func(a, b Node) int { return compareID(a.ID, b.ID) })
	return k, changed, nil
}

func cascadeTo(n Node, r *RevokeRequest, reason string) (Node, bool) {
	switch {
	case r.Cascade == CascadeQuarantine && (n.Trusted() || r.Unconfirmed.wouldRelease(&n)):
		return n.to(NodeQuarantined, reason, r.Now), true
	case r.Cascade == CascadeKill && n.State != NodeRevoked:
		return n.to(NodeRevoked, reason, r.Now), true
	}
	return n, false
}
