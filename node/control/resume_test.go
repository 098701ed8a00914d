package control_test

import (
	"testing"
	"time"

	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/types/known/durationpb"

	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node/control/txn"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
	"github.com/iapmesh/iapmesh/testkit/must"
)

// A key that a restore suspended must resume to its earlier state, not to active. Otherwise resuming would
// bypass the second administrator's approval, skip the rotator's confirmation that the secret is stored, or
// reactivate a rotated key.
func TestKeySuspendedByRestoreResumesToEarlierState(t *testing.T) {
	t.Parallel()
	w := start(t)
	must.Do(t, errOf2(w.Apply(t.Context(), "admin/ana", apply(t, controlKeyApprovalSettings))))
	listed := w.issue(func(r *iapmeshv1.IssueKeyRequest) { grantsControl(r); r.Name = "listed" })
	saved := w.saved()
	unlisted := w.issue(func(r *iapmeshv1.IssueKeyRequest) { grantsControl(r); r.Name = "unlisted" })
	scheduled := w.scheduled("edge")
	w.requestRotation("edge")
	proposal, err := w.propose(w.firstNode, scheduled.ID())
	must.Do(t, err)
	rotated := w.issue(func(r *iapmeshv1.IssueKeyRequest) { r.Name = "rotated" })
	_, _, _, err = w.Provision.RotateKey(t.Context(), "admin/ana", &iapmeshv1.RotateKeyRequest{Key: "rotated",
		SuccessorPublicKey: public(newKey(t)), Grace: durationpb.New(time.Hour)})
	must.Do(t, err)

	_, _, err = w.Restores.Restore(t.Context(), "admin/ana", w.signed(saved))
	must.Do(t, err)
	w.confirm(listed.ID())
	for _, id := range []string{listed.ID(), unlisted.ID(), scheduled.ID(), proposal.ID(), rotated.ID()} {
		if k := w.key(id); k.State != keyring.KeySuspended {
			t.Fatalf("state of key %s after the confirmation = %s, want suspended", k.Name, k.State)
		}
		_, _, err := w.Provision.ResumeKey(t.Context(), "admin/ana", id)
		must.Do(t, err)
	}

	for _, secret := range []keyring.ProvisioningSecret{listed, unlisted} {
		if k := w.key(secret.ID()); !k.AwaitsApproval() {
			t.Errorf("unapproved key %s is %s, want it to await approval", k.Name, k.State)
		}
		_, err := w.Provision.Join(t.Context(), newJoiner(t, secret, "alone", "eu-west",
			iapmeshv1.Role_ROLE_CONTROL).attempt())
		wantKind(t, "join", err, fault.Denied, "awaits the approval")
		_, _, _, err = w.Provision.ApproveKey(t.Context(), "admin/ana", secret.ID())
		wantKind(t, "approve", err, fault.Denied, "another administrator must")
	}
	if k := w.key(proposal.ID()); !k.Proposed() {
		t.Errorf("state of the proposed key = %s, want it still proposed", k.State)
	}
	if k := w.key(rotated.ID()); k.State != keyring.KeyRetiring {
		t.Errorf("state of the rotated key = %s, want retiring", k.State)
	}

	must.Do(t, w.complete(w.firstNode, scheduled.ID(), proposal.ID()))
	for id, want := range map[string]keyring.KeyState{scheduled.ID(): keyring.KeyRetiring,
		proposal.ID(): keyring.KeyActive} {
		if k := w.key(id); k.State != want {
			t.Errorf("key state after completing the rotation = %s, want %s", k.State, want)
		}
	}

	// A key whose rotation was completed resumes to active.
	_, _, err = w.Provision.SuspendKey(t.Context(), "admin/ana", proposal.ID(), "")
	must.Do(t, err)
	k, _, err := w.Provision.ResumeKey(t.Context(), "admin/ana", proposal.ID())
	if err != nil || k.State != keyring.KeyActive {
		t.Errorf("ResumeKey = %v, %v; want an active key", k, err)
	}
}

// A single administrator must not be able to create a key that grants the control role, even indirectly.
// The rotator node generates the secret, so the administrator who chose that node cannot approve its
// proposal.
func TestAdminWhoChoseRotatorNodeCannotApproveItsProposedKey(t *testing.T) {
	t.Parallel()
	w := start(t)
	secret := w.issue(func(r *iapmeshv1.IssueKeyRequest) { grantsControl(r); r.Name = "controls" })
	must.Do(t, errOf2(w.Apply(t.Context(), "admin/ana", apply(t, controlKeyApprovalSettings))))
	w.joined(w.boot, "other", "eu-west")
	schedule := func(by, rotator string, every time.Duration) {
		t.Helper()
		must.Do(t, errOf2(w.Provision.ScheduleKey(txn.WithCaller(t.Context(), by),
			&iapmeshv1.ScheduleKeyRequest{Key: secret.ID(), RotateEvery: durationpb.New(every), Rotator: rotator})))
	}

	schedule("admin/ben", "other", 7*24*time.Hour)
	schedule("admin/ana", "founder", 7*24*time.Hour)
	schedule("admin/ben", "founder", 14*24*time.Hour) // changing only the interval does not change who chose the rotator

	w.requestRotation("controls")
	next, err := w.propose(w.firstNode, secret.ID())
	wantKind(t, "propose", err, fault.Denied, "awaits an administrator")
	_, _, _, err = w.Provision.ApproveKey(t.Context(), "admin/ana", next.ID())
	wantKind(t, "approve", err, fault.Denied, "admin/ana chose node "+w.firstNode.id())
	wantKind(t, "complete", w.complete(w.firstNode, secret.ID(), next.ID()), fault.Denied, "awaits the approval")

	_, _, _, err = w.Provision.ApproveKey(t.Context(), "admin/ben", next.ID())
	must.Do(t, err)
	must.Do(t, w.complete(w.firstNode, secret.ID(), next.ID()))
	if k := w.key(next.ID()); k.State != keyring.KeyActive || k.ScheduledBy != "admin/ana" {
		t.Errorf("key after the completed rotation = %+v, want it active and scheduled by admin/ana", k)
	}
}

// While a restore awaits confirmation, a rotator cannot rotate any key. That includes an exhausted key,
// which the restore does not suspend.
func TestScheduledRotationWaitsForRestoreConfirmation(t *testing.T) {
	t.Parallel()
	w := start(t)
	scheduled := func(name string) keyring.ProvisioningSecret {
		return w.issue(func(r *iapmeshv1.IssueKeyRequest) {
			r.Name, r.MaxUses, r.Ttl = name, proto.Uint32(1), durationpb.New(60*24*time.Hour)
			r.RotateEvery, r.Rotator = durationpb.New(7*24*time.Hour), "founder"
		})
	}

	usedUp := scheduled("edge")
	w.joined(usedUp, "px", "eu-west")
	saved := w.saved()
	later := scheduled("later")
	w.joined(later, "py", "eu-west")

	_, _, err := w.Restores.Restore(t.Context(), "admin/ana", w.signed(saved))
	must.Do(t, err)
	if k := w.key(later.ID()); k.State != keyring.KeySuspended {
		t.Errorf("state of an exhausted, scheduled key that is newer than the snapshot = %s, want suspended", k.State)
	}

	w.requestRotation(usedUp.ID())
	_, err = w.propose(w.firstNode, usedUp.ID())
	wantKind(t, "propose", err, fault.Conflict, "an administrator must check it")
	wantKind(t, "complete", w.complete(w.firstNode, usedUp.ID(), later.ID()), fault.Conflict,
		"an administrator must check it")

	w.confirm()
	next, err := w.propose(w.firstNode, usedUp.ID())
	must.Do(t, err)
	must.Do(t, w.complete(w.firstNode, usedUp.ID(), next.ID()))
	k, _, err := w.Provision.ResumeKey(t.Context(), "admin/ana", later.ID())
	if err != nil || k.State != keyring.KeyExhausted {
		t.Errorf("ResumeKey = %v, %v; want an exhausted key", k, err)
	}
}

// A proposal that a restore suspended cannot be resumed once the rotator has made a new proposal.
func TestSuspendedSuccessorKeyCannotResumeAfterNewOneIsProposed(t *testing.T) {
	t.Parallel()
	w := start(t)
	scheduled := w.scheduled("edge")
	saved := w.saved()
	w.requestRotation("edge")
	lost, err := w.propose(w.firstNode, scheduled.ID())
	must.Do(t, err)

	_, _, err = w.Restores.Restore(t.Context(), "admin/ana", w.signed(saved))
	must.Do(t, err)
	w.confirm()

	next, err := w.propose(w.firstNode, scheduled.ID())
	must.Do(t, err)
	_, _, err = w.Provision.ResumeKey(t.Context(), "admin/ana", lost.ID())
	wantKind(t, "resume", err, fault.Conflict, "has proposed "+next.ID())
	must.Do(t, w.complete(w.firstNode, scheduled.ID(), next.ID()))
}
