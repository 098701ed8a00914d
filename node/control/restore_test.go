package control_test

import (
	"bytes"
	"context"
	"crypto/ed25519"
	"crypto/sha256"
	"fmt"
	"strings"
	"testing"

	"github.com/iapmesh/iapmesh/audit"
	"github.com/iapmesh/iapmesh/cluster/store"
	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/keyring/seal"
	"github.com/iapmesh/iapmesh/node/control/restore"
	"github.com/iapmesh/iapmesh/node/control/txn"
	"github.com/iapmesh/iapmesh/node/state"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
	"github.com/iapmesh/iapmesh/testkit/must"
	"github.com/iapmesh/iapmesh/testkit/waittest"
)

// saved takes a snapshot and returns it as restore input, together with its decryption key.
func (w *fixture) saved() restore.Input {
	w.t.Helper()
	opening, err := seal.GenerateSealingKey()
	must.Do(w.t, err)
	var header *iapmeshv1.SnapshotHeader
	var entries []store.Entry
	waittest.Eventually(w.t, "a snapshot is saved", func() bool { // Save can fail while a recipient group is being updated
		header, entries, err = w.Restores.Save(w.t.Context(), "admin/ana", opening.PublicKey())
		return err == nil
	})

	private, err := opening.Bytes()
	must.Do(w.t, err)
	return restore.Input{Revision: state.RevisionOf(header.Revision), Groups: header.RecipientGroups,
		OpeningKey: private, Entries: entries}
}

// signed adds ana's signed restore statement for the current epoch to the input.
func (w *fixture) signed(in restore.Input) restore.Input {
	digest := sha256.Sum256([]byte(in.Revision.String()))
	epoch := w.view().Revision.Epoch
	in.Statement = keyring.RestorationStatement{
		Mesh: "m-1", Kind: keyring.RestoreSnapshot, OldEpoch: epoch, NewEpoch: epoch + 1, Digest: digest[:],
		SnapshotRevision: in.Revision,
		SnapshotTime:     w.clock.now(), Time: w.clock.now(), Nonce: make([]byte, 16),
	}
	if r := w.view().Keyring.Unconfirmed(); r != nil {
		in.Statement.OldEpoch, in.Statement.NewEpoch = r.Statement.OldEpoch, r.Statement.NewEpoch
	}
	in.Signature = ed25519.Sign(w.admin, in.Statement.Message())
	return in
}

func (w *fixture) confirm(except ...string) {
	w.t.Helper()
	_, err := w.Restores.ConfirmRestoration(w.t.Context(), "admin/ana", restore.Status(w.view()).ListDigest,
		except, false)
	must.Do(w.t, err)
}

const restoredYAML = `
kind: Settings
name: mesh
issuer: https://auth.example.com
sign_in_host: auth.example.com
---
kind: Route
name: echo
hosts: [echo.example.com]
upstreams: [{url: "http://127.0.0.1:1"}]
allow: [{authenticated: true}]
`

func TestInterruptedRestoreIsResumed(t *testing.T) {
	t.Parallel()
	w := start(t)
	for i := range 250 {
		w.issue(func(r *iapmeshv1.IssueKeyRequest) { r.Name = fmt.Sprintf("key-%03d", i) })
	}
	thief := w.issue(nil)
	saved := w.saved()
	_, _, _, err := w.Provision.RevokeKey(t.Context(), "admin/ana", revokeKey(thief.ID()))
	must.Do(t, err)

	// Fail each commit of the restore in turn, once before and once after it is applied.
	commits, after := 0, false
	for attempt := range 40 {
		failAt, seen := attempt/2+1, 0
		after = attempt%2 == 1
		w.engine.setCommitHook(func(txn store.Txn) (bool, error) {
			if len(txn.Puts) == 0 || !strings.Contains(txn.Puts[0].Key, "/") || attempt == 39 {
				return false, nil
			}
			if seen++; seen == failAt {
				commits++
				return after, fmt.Errorf("%w: the test has pulled the plug", store.ErrInDoubt)
			}
			return false, nil
		})
		_, _, err := w.Restores.Restore(t.Context(), "admin/ana", w.signed(saved))
		if err == nil {
			break
		}
		if r := w.view().Keyring.Restoration; r != nil {
			if w.view().Keyring.Closed() == nil {
				t.Fatalf("attempt %d: the mesh is open after the restore failed with %v, want it closed", attempt, err)
			}
			other := w.signed(saved)
			other.Statement.Digest = bytes.Repeat([]byte{1}, 32)
			other.Signature = ed25519.Sign(w.admin, other.Statement.Message())
			w.engine.setCommitHook(nil)
			_, _, err := w.Restores.Restore(t.Context(), "admin/ana", other)
			wantKind(t, "another snapshot in the middle", err, fault.Conflict, "another snapshot")
			_, err = w.Restores.ConfirmRestoration(t.Context(), "admin/ana", nil, nil, false)
			wantKind(t, "confirmed in the middle", err, fault.Conflict, "not yet restored")
		}
	}
	w.engine.setCommitHook(nil)

	if commits < 4 {
		t.Errorf("%d commits were interrupted, want at least 4 for a restore of 250 keys", commits)
	}
	status := restore.Status(w.view())
	if status.Restoration.Phase != iapmeshv1.RestorationPhase_RESTORATION_PHASE_AWAITING_CONFIRMATION ||
		status.Revision.Epoch != 2 || len(status.Keys) != 251 {
		t.Fatalf("restore is in phase %s, epoch %d, with %d keys; want awaiting confirmation, epoch 2 and 251 keys",
			status.Restoration.Phase, status.Revision.Epoch, len(status.Keys))
	}

	w.confirm("key-007")
	active, held := 0, 0
	for _, k := range w.view().Keyring.Keys {
		switch {
		case k.State == keyring.KeyActive:
			active++
		case k.State == keyring.KeySuspended && k.Name == "key-007":
			held++
		}
	}
	if active != 250 || held != 1 || w.key(thief.ID()).State != keyring.KeyRevoked {
		t.Errorf("%d keys are active, %d are held back, and the thief's key is %s; want 250, 1 and revoked",
			active, held, w.key(thief.ID()).State)
	}
	if n := len(w.auditLog.with(audit.KindAdmin, "action", "snapshot.restore")); n == 0 {
		t.Error("the audit log has no snapshot.restore record")
	}
}

func TestRevocationDuringRestoreIsKept(t *testing.T) {
	t.Parallel()
	w := start(t)
	secret := w.issue(nil)
	proxy := w.joined(w.issue(nil), "px", "eu-west")
	saved := w.saved()

	var once bool
	w.engine.setCommitHook(func(txn store.Txn) (bool, error) { // revoke the key just before the restore writes the key records
		for _, p := range txn.Puts {
			if strings.HasPrefix(p.Key, state.PrefixKey) && !once {
				once = true
				k := *w.key(secret.ID())
				revoked, _, err := keyring.RevokeKey(k, nil,
					keyring.RevokeRequest{Cascade: keyring.CascadeKeep, Now: w.clock.now()})
				must.Do(t, err)
				_, err = w.engine.Store.Commit(t.Context(), store.Txn{Puts: []store.Entry{state.PutKey(&revoked)}})
				must.Do(t, err)
			}
		}
		return false, nil
	})

	_, _, err := w.Restores.Restore(t.Context(), "admin/ana", w.signed(saved))
	must.Do(t, err)
	w.engine.setCommitHook(nil)
	if !once || w.key(secret.ID()).State != keyring.KeyRevoked {
		t.Fatalf("state of the key that was revoked during the restore = %s, want revoked", w.key(secret.ID()).State)
	}
	if w.node(proxy).State != keyring.NodeQuarantined || w.node(w.firstNode).State != keyring.NodeActive {
		t.Errorf("states: proxy %s, leader %s; want quarantined and active", w.node(proxy).State, w.node(w.firstNode).State)
	}

	// A revocation between reading the list and confirming it is kept as well.
	list := restore.Status(w.view())
	_, _, err = w.Provision.Revoke(t.Context(), "admin/ana",
		&iapmeshv1.RevokeRequest{Target: iapmeshv1.RevokeTarget_REVOKE_TARGET_NODE, Value: "px"})
	must.Do(t, err)
	_, err = w.Restores.ConfirmRestoration(t.Context(), "admin/ana", list.ListDigest, nil, false)
	wantKind(t, "a list that has changed", err, fault.Conflict, "review it again")
	_, err = w.Restores.ConfirmRestoration(t.Context(), "admin/ana", restore.Status(w.view()).ListDigest,
		[]string{"px"}, false)
	wantKind(t, "an exception that is not on the list", err, fault.Invalid, "no key or node")

	w.confirm()
	if w.node(proxy).State != keyring.NodeRevoked {
		t.Errorf("state of the node that was revoked before the confirmation = %s, want revoked", w.node(proxy).State)
	}
	_, err = w.Restores.ConfirmRestoration(t.Context(), "admin/ana", list.ListDigest, nil, false)
	wantKind(t, "confirmed twice", err, fault.Conflict, "already confirmed")
}

func TestRestoreRejectsInvalidSignerOrInput(t *testing.T) {
	t.Parallel()
	w := start(t)
	saved := w.saved()
	stranger := newKey(t)

	for name, tc := range map[string]struct {
		change func(*restore.Input)
		kind   fault.Kind
		says   string
	}{
		"signed by a stranger": {func(in *restore.Input) {
			in.Signature = ed25519.Sign(stranger,
				in.Statement.Message())
		}, fault.Denied, "does not know the administrator"},
		"signed for another": {func(in *restore.Input) { in.Statement.Digest = make([]byte, 32) },
			fault.Denied, "does not know the administrator"},
		"another mesh's": {func(in *restore.Input) { in.Statement.Mesh = "m-2" }, fault.Conflict, "m-2"},
		"no state":       {func(in *restore.Input) { in.Entries = nil }, fault.Conflict, "from mesh"},
		"a record of nonsense": {func(in *restore.Input) {
			in.Entries = append(in.Entries, store.Entry{Key: "node/n-x", Value: []byte{0xff}})
		}, fault.Invalid, "cannot be decoded"},
		"no opening key": {func(in *restore.Input) { in.OpeningKey = nil }, fault.Invalid,
			"opening key"},
		"to recover": {func(in *restore.Input) { in.Statement.Kind = keyring.RestoreSurvivor },
			fault.Invalid, "recover"},
		"too much is remembered": {func(in *restore.Input) { in.Reported = make([]keyring.Denial, 100_001) },
			fault.Invalid, "the limit is"},
		"the signer is remembered as revoked": {func(in *restore.Input) {
			in.Reported = []keyring.Denial{{Kind: keyring.DenyAdmin, Value: keyring.AdminID(public(w.admin))}}
		}, fault.Denied, "you would be locked out"},
	} {
		in := w.signed(saved)
		tc.change(&in)
		_, _, err := w.Restores.Restore(t.Context(), "admin/ana", in)
		wantKind(t, name, err, tc.kind, tc.says)
	}

	if _, _, err := w.Restores.Restore(t.Context(), "admin/bob", w.signed(saved)); !fault.Is(err, fault.Denied) {
		t.Errorf("Restore by an administrator who did not sign the statement: got error %v, want Denied", err)
	}

	replayed := w.signed(saved)
	replayed.Statement.DryRun = true
	replayed.Signature = ed25519.Sign(w.admin, replayed.Statement.Message())
	dry := replayed
	dry.OpeningKey = nil
	replayed.Statement.DryRun = false
	if _, _, err := w.Restores.Restore(t.Context(), "admin/ana", replayed); !fault.Is(err, fault.Denied) {
		t.Errorf("Restore with the signature of a dry run: got error %v, want Denied", err)
	}

	w.issue(nil)
	status, _, err := w.Restores.Restore(t.Context(), "admin/ana", dry)
	if err != nil || status.Writes == 0 || status.Restoration == nil {
		t.Errorf("dry run = %v, %v; want a status with planned writes", status, err)
	}
	if w.view().Keyring.Restoration != nil || w.view().Keyring.Closed() != nil || w.view().Revision.Epoch != 1 {
		t.Error("the dry run started a restore, want the state unchanged")
	}
	_, err = w.Restores.ConfirmRestoration(t.Context(), "admin/ana", nil, nil, false)
	wantKind(t, "nothing to confirm", err, fault.Conflict, "never restored")
}

func TestRestoreBringsBackConfigurationAndSecrets(t *testing.T) {
	t.Parallel()
	w := start(t)
	must.Do(t, errOf2(w.Apply(t.Context(), "admin/ana", apply(t, restoredYAML))))
	for _, name := range []string{"lost", "changed"} {
		_, err := w.Secrets.SetSecret(t.Context(), "admin/ana", name, []byte("old "+name))
		must.Do(t, err)
	}
	proxy := w.joined(w.issue(nil), "px", "eu-west")
	saved := w.saved()
	want := w.view().Config.Digest

	must.Do(t, errOf2(w.Apply(t.Context(), "admin/ana",
		apply(t, strings.ReplaceAll(restoredYAML, "echo", "other")))))
	_, err := w.Secrets.SetSecret(t.Context(), "admin/ana", "changed", []byte("new changed"))
	must.Do(t, err)

	// The recipient group rotates, and a secret is lost.
	_, _, err = w.Provision.Revoke(t.Context(), "admin/ana",
		&iapmeshv1.RevokeRequest{Target: iapmeshv1.RevokeTarget_REVOKE_TARGET_NODE, Value: "px"})
	must.Do(t, err)
	waittest.Eventually(w.t, "the revoked proxy is removed from the proxies' group",
		func() bool { return !seal.IsMember(*w.view().Keyring.Groups[keyring.GroupProxies], proxy.id()) })
	_, err = w.engine.Store.Commit(context.Background(),
		store.Txn{Deletes: []string{state.SecretPath(keyring.GroupProxies, keyring.UserSecret("lost"))}})
	must.Do(t, err)

	_, _, err = w.Restores.Restore(t.Context(), "admin/ana", w.signed(saved))
	must.Do(t, err)
	if got := w.view().Config.Digest; got != want {
		t.Errorf("configuration digest = %x, want the snapshot's %x", got, want)
	}
	member := seal.Member{Node: w.firstNode.id(), Key: w.firstNode.sealing}
	for name, want := range map[string]string{"lost": "old lost", "changed": "new changed"} {
		if got, err := member.Open(w.view().Keyring, keyring.GroupProxies, keyring.UserSecret(name)); err != nil ||
			string(got) != want {
			t.Errorf("secret %s: %q, %v; want %q", name, got, err, want)
		}
	}

	w.confirm()
	if w.node(proxy).State != keyring.NodeRevoked {
		t.Errorf("state of the proxy that was revoked after the snapshot = %s, want revoked", w.node(proxy).State)
	}
	if _, err := w.Provision.Join(t.Context(), newJoiner(t, w.boot, "again", "eu-west").attempt()); err != nil {
		t.Errorf("Join after the confirmation failed: %v", err)
	}
}

func revokeKey(id string) *iapmeshv1.RevokeKeyRequest {
	return &iapmeshv1.RevokeKeyRequest{Key: id, Reason: "stolen"}
}

// An unconfirmed restore quarantines nodes temporarily. If an operator quarantines one of them explicitly,
// the confirmation must not release it.
func TestExplicitQuarantineSurvivesRestoreConfirmation(t *testing.T) {
	t.Parallel()
	w := start(t)
	one, other := w.issue(nil), w.issue(nil)
	alone, under, free := w.joined(one, "alone", "eu-west"), w.joined(other, "under",
		"eu-west"), w.joined(w.boot, "free", "eu-west")
	saved := w.saved()
	_, _, err := w.Restores.Restore(t.Context(), "admin/ana", w.signed(saved))
	must.Do(t, err)

	_, err = w.Provision.QuarantineNode(txn.WithCaller(t.Context(), "admin/ana"),
		&iapmeshv1.QuarantineNodeRequest{Node: "alone", Reason: "its disk is elsewhere"})
	must.Do(t, err)
	if n := len(w.auditLog.with(audit.KindRevocation, "action", "node.quarantine")); n != 1 {
		t.Errorf("node.quarantine audit records = %d, want 1", n)
	}
	_, changed, _, err := w.Provision.RevokeKey(t.Context(), "admin/ana",
		&iapmeshv1.RevokeKeyRequest{Key: other.ID(), Cascade: iapmeshv1.Cascade_CASCADE_QUARANTINE})
	if err != nil || len(changed) != 1 {
		t.Fatalf("RevokeKey affected %v (error %v), want one node", changed, err)
	}

	w.confirm()
	for j, want := range map[*joiner]keyring.NodeState{alone: keyring.NodeQuarantined,
		under: keyring.NodeQuarantined, free: keyring.NodeActive} {
		if n := w.node(j); n.State != want {
			t.Errorf("node %s is %s after the confirmation, want %s", n.Name, n.State, want)
		}
	}
}
