package keyring

import (
	"cmp"
	"crypto/ed25519"
	"fmt"
	"time"

	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/internal/text/phrase"
)

// The allowed range of Schedule.Every.
const (
	MinRotateEvery = time.Minute // each rotation leaves a permanent record
	MaxRotateEvery = MaxKeyTTL
)

// maxExpiryLead limits how long before its expiry a scheduled key is rotated early.
const maxExpiryLead = 24 * time.Hour

// Schedule specifies how often a key is rotated automatically, and which node creates the successors. The
// zero value means no schedule.
type Schedule struct {
	Every   time.Duration
	Grace   time.Duration // how long the old key still admits nodes after each rotation
	Rotator string        // ID of the node that creates the successors
	By      string        // administrator who sets the schedule; ignored when removing it
}

// ScheduleKey sets the key's rotation schedule, which its successors inherit. A zero Schedule removes the
// schedule. rotator is the node that s refers to, or nil if there is none. A key that already has a successor
// cannot be scheduled; schedule the successor instead.
func ScheduleKey(k Key, s Schedule, rotator *Node) (Key, error) {
	if k.Successor != "" || k.State == KeyRevoked || k.Proposed() {
		return k, keyConflict(&k, "schedule")
	}
	if s.Every == 0 && s.Grace == 0 && s.Rotator == "" {
		k.RotateEvery, k.RotateGrace, k.Rotator, k.ScheduledBy, k.RotateRequested = 0, 0, "", "", false
		return k, nil
	}

	switch {
	case s.Every < MinRotateEvery || s.Every > MaxRotateEvery:
		return k, fault.New(fault.Invalid, "rotate_every: %v: must be %v to %v", s.Every, MinRotateEvery,
			MaxRotateEvery)
	case s.Grace < 0 || s.Grace > MaxGrace:
		return k, fault.New(fault.Invalid, "grace: %v is too long: at most %v", s.Grace, MaxGrace)
	case s.Rotator == "" || rotator == nil || rotator.ID != s.Rotator:
		return k, fault.New(fault.Invalid, "rotator: is required: a schedule needs a node that rotates the key")
	case rotator.Private:
		return k, fault.New(fault.Invalid, "rotator: node %s is private, so it does not receive "+
			"provisioning keys", rotator.ID)
	case !rotator.Trusted():
		return k, fault.New(fault.Conflict, "rotator: node %s is %s", rotator.ID, rotator.State)
	}

	if s.Rotator != k.Rotator {
		k.RotateRequested = false // the request was for the previous rotator
	}
	if s.Rotator != k.Rotator {
		k.ScheduledBy = s.By // changing only the timing does not count as choosing the rotator
	}
	k.RotateEvery, k.RotateGrace, k.Rotator = s.Every, s.Grace, s.Rotator
	return k, nil
}

// Scheduled reports whether the key is rotated automatically by a node.
func (k *Key) Scheduled() bool { return k.RotateEvery > 0 }

// Proposed reports whether the key is a successor that a rotator has created but not finished storing. Such a
// key admits no nodes until CompleteRotation activates it.
func (k *Key) Proposed() bool { return k.State == KeyPending && k.ProposedBy != "" }

// succeedable reports whether the key's state lets it be rotated.
func (k *Key) succeedable() bool {
	return k.State == KeyActive || k.State == KeyExhausted || k.State == KeyExpired
}

// NextRotation returns when the key is next due for rotation: at the end of its rotation period or shortly
// before it expires, whichever comes first. It returns the zero time if the key has no schedule.
func NextRotation(k Key) time.Time {
	if !k.Scheduled() {
		return time.Time{}
	}
	next := k.NotBefore.Add(k.RotateEvery)
	if k.ExpiresAt.IsZero() {
		return next
	}
	lead := min(k.ExpiresAt.Sub(k.NotBefore)/4, maxExpiryLead)
	if last := k.ExpiresAt.Add(-lead); last.Before(next) {
		next = last
	}
	return next
}

// RotationDue reports whether the key's rotator should create a successor now, either on schedule or at an
// operator's request. Expired and exhausted keys are rotated too, so that a mesh that was powered off gets a
// fresh key when it restarts.
func RotationDue(k Key, now time.Time) bool {
	if !k.Scheduled() || !k.succeedable() {
		return false
	}
	return k.RotateRequested || !now.Before(NextRotation(k))
}

// OverdueAfter is how late a scheduled rotation can be before an operator should check the key's rotator.
const OverdueAfter = 10 * time.Minute

// RotationOverdue reports whether the schedule's rotation has been due for longer than OverdueAfter.
func RotationOverdue(k Key, now time.Time) bool {
	return k.Scheduled() && k.succeedable() && now.Sub(NextRotation(k)) > OverdueAfter
}

// RequestKeyRotation asks the key's rotator to create a successor immediately. It is idempotent.
func RequestKeyRotation(k Key) (Key, error) {
	switch {
	case !k.succeedable():
		return k, keyConflict(&k, "rotate")
	case !k.Scheduled():
		return k, fault.New(fault.Conflict, "key %s: rotate: it has no schedule, so no node may rotate it",
			k.ID)
	}
	k.RotateRequested = true
	return k, nil
}

// ruleRotator returns Denied unless the calling node is the key's rotator and is trusted. If any other node
// could choose a successor, it could use that key to grant itself access.
func ruleRotator(k *Key, by Node) error {
	if !k.Scheduled() || k.Rotator != by.ID {
		return fault.New(fault.Denied, "key %s: node %s is not its rotator", k.ID, by.ID)
	}
	if !by.Trusted() {
		return fault.New(fault.Denied, "key %s: its rotator, node %s, is %s", k.ID, by.ID, by.State)
	}
	return nil
}

// MaxProposals is the maximum number of successors that can be proposed for a key without completing the
// rotation. The records of abandoned proposals are never deleted, and a rotator normally retries its proposal
// instead of creating a new one.
const MaxProposals = 32

// ProposalRequest is a rotator's request to create a successor key.
type ProposalRequest struct {
	SuccessorPublicKey ed25519.PublicKey
	By                 Node // the calling node, as authenticated by its certificate
	Open               *Key // the key's open proposal, or nil
	Replaced           int  // number of earlier proposals for the key that were replaced
	NeedsApproval      bool // an administrator must approve the successor before completion
	Now                time.Time
}

// ProposeSuccessor returns the record for a pending successor of the scheduled key k. k itself does not
// change until CompleteRotation. Repeating a proposal returns the existing record. A different proposal
// replaces the open one, which is revoked and returned as replaced, so that at most one proposal is open.
//
// It returns Denied if the caller is not the key's rotator, and Conflict if the rotation is not due or the
// key's state does not allow it.
func ProposeSuccessor(k Key, r ProposalRequest) (successor Key, replaced *Key, err error) {
	if err := ruleRotator(&k, r.By); err != nil {
		return Key{}, nil, err
	}
	if !k.succeedable() {
		return Key{}, nil, keyConflict(&k, "propose a successor")
	}

	if r.Open != nil && (r.Open.Predecessor != k.ID || !r.Open.Proposed()) {
		return Key{}, nil, fault.New(fault.Internal, "key %s: the mesh is not waiting for successor %s", k.ID,
			r.Open.ID)
	}
	if r.Open != nil && r.Open.ProposedBy == r.By.ID && r.Open.PublicKey.Equal(r.SuccessorPublicKey) {
		return *r.Open, nil, nil
	}

	// The rotator's clock may be ahead of the leader's.
	if !RotationDue(k, r.Now.Add(min(Skew, k.RotateEvery/10))) {
		return Key{}, nil, fault.New(fault.Conflict, "key %s: it cannot be rotated again until %s",
			k.ID, phrase.Time(NextRotation(k)))
	}
	if r.Replaced >= MaxProposals {
		return Key{}, nil, fault.New(fault.Exhausted,
			"key %s: node %s has proposed %d successors and stored none of them: rotate the key yourself (iapmesh "+
				"rotate key), and check the node",
			k.ID, r.By.ID, r.Replaced)
	}

	successor, err = succeed(&k, RotateRequest{SuccessorPublicKey: r.SuccessorPublicKey, By: "node/" + r.By.ID,
		NeedsApproval: r.NeedsApproval, Now: r.Now})
	if err != nil {
		return Key{}, nil, err
	}
	successor.State, successor.ProposedBy = KeyPending, r.By.ID

	if r.Open != nil {
		revoked := abandon(*r.Open, "replaced by proposal "+successor.ID, r.Now)
		replaced = &revoked
	}
	return successor, replaced, nil
}

// CompletionRequest is a request to complete a rotation started by ProposeSuccessor.
type CompletionRequest struct {
	By  Node // the node that reports having stored the successor's secret
	Now time.Time
}

// CompleteRotation activates a proposed successor and starts retiring its predecessor k with the schedule's
// grace period. The successor's lifetime starts now and is as long as the predecessor's. If the rotation is
// already complete, both records are returned unchanged. CompleteRotation fails if the predecessor has since
// been revoked, suspended or replaced by another key.
func CompleteRotation(k, successor Key, r CompletionRequest) (predecessor, active Key, err error) {
	if k.Successor == successor.ID && successor.Predecessor == k.ID && successor.ProposedBy == r.By.ID {
		return k, successor, nil
	}

	if err := ruleRotator(&k, r.By); err != nil {
		return k, successor, err
	}
	switch {
	case successor.Predecessor != k.ID || !successor.Proposed():
		return k, successor, keyConflict(&successor, "complete the rotation of "+k.ID)
	case successor.ProposedBy != r.By.ID:
		return k, successor, fault.New(fault.Denied, "key %s: node %s proposed it, not %s", successor.ID,
			successor.ProposedBy, r.By.ID)
	case !k.succeedable():
		return k, successor, keyConflict(&k, "complete its rotation")
	case successor.AwaitsApproval():
		return k, successor, refuseUnapproved(&successor)
	}

	// This is the only place where a proposed key becomes active, so every required approval must be checked
	// above.
	ttl := successor.ExpiresAt.Sub(successor.NotBefore)
	successor.State, successor.NotBefore, successor.ExpiresAt = KeyActive, r.Now, r.Now.Add(ttl)
	successor.inheritSchedule(&k) // the schedule may have changed since the proposal
	k = retire(k, &successor, k.RotateGrace, r.Now)
	return k, successor, nil
}

// SweepProposal revokes a proposed key that can no longer be completed, because its predecessor is missing,
// revoked or replaced by another key, or has a different rotator. It reports whether the key changed.
func SweepProposal(k Key, predecessor *Key, now time.Time) (Key, bool) {
	if !k.Proposed() {
		return k, false
	}
	switch {
	case predecessor == nil:
		return abandon(k, "its predecessor "+k.Predecessor+" is gone", now), true
	case predecessor.State == KeyRevoked:
		return abandon(k, "its predecessor "+k.Predecessor+" was revoked", now), true
	case predecessor.Successor != "":
		return abandon(k, "its predecessor "+k.Predecessor+" was rotated to "+predecessor.Successor, now), true
	case predecessor.Rotator != k.ProposedBy:
		return abandon(k, fmt.Sprintf("node %s rotates %s no more", k.ProposedBy, k.Predecessor), now), true
	}
	return k, false
}

// abandon revokes a proposed key. The key has never admitted a node, so no cascade is needed.
func abandon(k Key, reason string, now time.Time) Key {
	k.State, k.RevokedAt, k.Reason, k.Cascade = KeyRevoked, now, reason, CascadeKeep
	return k
}

// succeed returns the record for k's successor, which has the same name, scope and schedule and a use count
// of zero.
func succeed(k *Key, r RotateRequest) (Key, error) {
	ttl := cmp.Or(r.TTL, k.ExpiresAt.Sub(k.NotBefore))
	successor, err := IssueKey(KeyRequest{
		PublicKey: r.SuccessorPublicKey, Name: k.Name, Grants: k.Grants, Service: k.Service, Regions: k.Regions,
		RouteSelector: k.RouteSelector, Private: k.Private, Token: k.Token,
		SourceCIDRs: k.SourceCIDRs, TTL: ttl, MaxUses: &k.MaxUses, MaxActive: k.MaxActive,
		ReplaceAfter: k.ReplaceAfter, LeaveAfter: k.LeaveAfter,
		NeedsApproval: r.NeedsApproval, By: r.By, Now: r.Now,
	})
	if err != nil {
		return Key{}, err
	}

	if successor.ID == k.ID {
		return Key{}, fault.New(fault.Invalid, "successor_public_key: it is the same as key %s: "+
			"generate a new key", k.ID)
	}

	successor.Predecessor = k.ID
	successor.inheritSchedule(k)
	return successor, nil
}

func (k *Key) inheritSchedule(of *Key) {
	k.RotateEvery, k.RotateGrace, k.Rotator, k.ScheduledBy = of.RotateEvery, of.RotateGrace, of.Rotator,
		of.ScheduledBy
}

// retire links k to its successor and starts its grace period. If grace is zero, k is retired immediately.
func retire(k Key, successor *Key, grace time.Duration, now time.Time) Key {
	k.Successor, k.GraceUntil, k.RotateRequested = successor.ID, now.Add(grace), false
	k.State = KeyRetiring
	if grace == 0 {
		k.State = KeyRetired
	}
	return k
}
