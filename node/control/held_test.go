package control_test

import (
	"testing"

	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/types/known/durationpb"

	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node/control/restore"
	"github.com/iapmesh/iapmesh/node/control/txn"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
	"github.com/iapmesh/iapmesh/testkit/must"
)

func TestUnconfirmedRestoreRejectsActionsThatGrantAccess(t *testing.T) {
	t.Parallel()
	w := start(t)
	held, suspended, used := w.issue(nil), w.issue(nil), w.issue(
		func(r *iapmeshv1.IssueKeyRequest) { r.MaxUses = proto.Uint32(1) })
	awaiting := w.issue(func(r *iapmeshv1.IssueKeyRequest) { r.NeedsApproval = true })
	px, free := w.joined(held, "px", "eu-west"), w.joined(used, "free", "eu-west")

	_, err := w.Provision.ScheduleKey(txn.WithCaller(t.Context(), "admin/ana"), &iapmeshv1.ScheduleKeyRequest{
		Key: used.ID(), RotateEvery: durationpb.New(keyring.MinRotateEvery), RotateGrace: durationpb.New(0),
		Rotator: w.firstNode.id(),
	})
	must.Do(t, err)
	_, _, err = w.Provision.SuspendKey(t.Context(), "admin/ana", suspended.ID(), "odd")
	must.Do(t, err)
	_, err = w.Provision.QuarantineNode(txn.WithCaller(t.Context(), "admin/ana"),
		&iapmeshv1.QuarantineNodeRequest{Node: "px", Reason: "odd"})
	must.Do(t, err)

	saved := w.saved()
	late := w.issue(nil)
	_, _, err = w.Provision.Revoke(t.Context(), "admin/ana",
		&iapmeshv1.RevokeRequest{Target: iapmeshv1.RevokeTarget_REVOKE_TARGET_USER, Value: "dev/eve", Block: true})
	must.Do(t, err)
	_, _, err = w.Restores.Restore(t.Context(), "admin/ana", w.signed(saved))
	must.Do(t, err)
	fresh := w.issue(nil) // issued after the restore by a current administrator, so it is not held back

	w.clock.advance(keyring.MinRotateEvery)
	next, err := keyring.GenerateKey(w.pin, nil)
	must.Do(t, err)
	_, err = w.Provision.ProposeSuccessor(t.Context(), w.firstNode.id(),
		&iapmeshv1.ProposeSuccessorRequest{KeyId: used.ID(), SuccessorPublicKey: next.PublicKey()})
	wantKind(t, "a rotator makes a key", err, fault.Conflict, "an administrator must check it")

	acts := map[string]func() error{
		"resume a key that is held back": func() error {
			_, _, err := w.Provision.ResumeKey(t.Context(), "admin/ana", held.ID())
			return err
		},
		"resume a key that the snapshot knows not": func() error {
			_, _, err := w.Provision.ResumeKey(t.Context(), "admin/ana", late.ID())
			return err
		},
		"resume a key that was suspended": func() error {
			_, _, err := w.Provision.ResumeKey(t.Context(), "admin/ana", suspended.ID())
			return err
		},
		"release a node that was quarantined": func() error {
			_, err := w.Provision.ReleaseNode(txn.WithCaller(t.Context(), "admin/ana"),
				&iapmeshv1.ReleaseNodeRequest{Node: px.id()})
			return err
		},
		"release a node that is held back": func() error {
			_, err := w.Provision.ReleaseNode(txn.WithCaller(t.Context(), "admin/ana"),
				&iapmeshv1.ReleaseNodeRequest{Node: free.id()})
			return err
		},
		"bind a node to another key": func() error {
			_, err := w.Provision.RebindNode(txn.WithCaller(t.Context(), "admin/ana"),
				&iapmeshv1.RebindNodeRequest{Node: px.id(), Key: fresh.ID()})
			return err
		},
		"rotate a key that is used up": func() error {
			_, _, _, err := w.Provision.RotateKey(t.Context(), "admin/ana",
				&iapmeshv1.RotateKeyRequest{Key: used.ID(), SuccessorPublicKey: newSecret(t, w).PublicKey()})
			return err
		},
		"lift a revocation": func() error {
			_, err := w.Provision.Lift(t.Context(), "admin/ana", keyring.RevokeSubject,
				"dev/eve")
			return err
		},
		"join": func() error {
			_, err := w.Provision.Join(t.Context(), newJoiner(t, fresh, "new", "eu-west").attempt())
			return err
		},
	}

	digest := restore.Status(w.view()).ListDigest
	for name, act := range acts {
		kind := fault.Conflict
		if name == "join" {
			kind = fault.Unavailable // so that a joining node waits and retries
		}
		wantKind(t, name, act(), kind, "iapmesh get restore, then iapmesh confirm")
	}

	if _, _, _, err := w.Provision.ApproveKey(t.Context(), "admin/bob", awaiting.ID()); err == nil {
		t.Error("a key that the restore holds back was approved, want an error")
	}
	for _, id := range []string{held.ID(), late.ID(), suspended.ID(), awaiting.ID()} {
		if got := w.key(id).State; got != keyring.KeySuspended {
			t.Errorf("state of key %s = %s, want suspended", id, got)
		}
	}

	// Actions that restrict access still work. Only confirming the restore's list gives access back.
	_, _, err = w.Provision.SuspendKey(t.Context(), "admin/ana", fresh.ID(), "odd")
	must.Do(t, err)
	_, _, err = w.Provision.Revoke(t.Context(), "admin/ana",
		&iapmeshv1.RevokeRequest{Target: iapmeshv1.RevokeTarget_REVOKE_TARGET_NODE, Value: px.id()})
	must.Do(t, err)
	_, _, _, err = w.Provision.RevokeKey(t.Context(), "admin/ana", revokeKey(late.ID()))
	must.Do(t, err)
	if string(digest) != string(restore.Status(w.view()).ListDigest) {
		t.Error("the restore list's digest changed after actions on unlisted records, want it unchanged")
	}

	w.confirm()
	if w.key(held.ID()).State != keyring.KeyActive || w.node(free).State != keyring.NodeActive ||
		w.node(px).State != keyring.NodeRevoked || w.key(late.ID()).State != keyring.KeyRevoked {
		t.Errorf("after the confirmation: held key %s, held node %s, revoked node %s, revoked key %s; want active, active, revoked, revoked",
			w.key(held.ID()).State, w.node(free).State, w.node(px).State, w.key(late.ID()).State)
	}

	for _, name := range []string{"resume a key that was suspended", "lift a revocation"} {
		if err := acts[name](); err != nil {
			t.Errorf("%s after the restore is confirmed: got error %v, want nil", name, err)
		}
	}
	if _, _, _, err := w.Provision.ApproveKey(t.Context(), "admin/bob", awaiting.ID()); err != nil {
		t.Errorf("ApproveKey after the restore is confirmed: got error %v, want nil", err)
	}
}

func newSecret(t *testing.T, w *fixture) keyring.ProvisioningSecret {
	t.Helper()
	secret, err := keyring.GenerateKey(w.pin, nil)
	must.Do(t, err)
	return secret
}
