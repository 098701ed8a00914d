package control_test

import (
	"crypto/ed25519"
	"testing"
	"time"

	"google.golang.org/protobuf/types/known/durationpb"

	"github.com/iapmesh/iapmesh/audit"
	"github.com/iapmesh/iapmesh/cluster/store"
	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node/resource"
	"github.com/iapmesh/iapmesh/node/state"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
	"github.com/iapmesh/iapmesh/testkit/must"
	"github.com/iapmesh/iapmesh/testkit/waittest"
)

const controlKeyApprovalSettings = "kind: Settings\nname: mesh\nissuer: https://auth.example.com\nsign_in_host: " +
	"auth.example.com\ncontrol_key_approval: true\n"

func grantsControl(r *iapmeshv1.IssueKeyRequest) {
	r.Grants = []iapmeshv1.Role{iapmeshv1.Role_ROLE_CONTROL, iapmeshv1.Role_ROLE_PROXY}
}

func TestSuspendedKeyRejectsJoinsUntilResumed(t *testing.T) {
	t.Parallel()
	w := start(t)
	secret := w.issue(func(r *iapmeshv1.IssueKeyRequest) { r.Name = "fleet" })
	before := w.joined(secret, "before", "eu-west")

	k, at, err := w.Provision.SuspendKey(t.Context(), "admin/ana", "fleet", "under investigation")
	must.Do(t, err)
	if k.State != keyring.KeySuspended || at.IsZero() || w.key(secret.ID()).Reason != "under investigation" {
		t.Errorf("SuspendKey = %+v at revision %v, want a suspended key with the reason stored and a non-zero revision",
			k, at)
	}

	_, err = w.Provision.Join(t.Context(), newJoiner(t, secret, "meanwhile", "eu-west").attempt())
	wantKind(t, "join", err, fault.Denied, "suspended by an operator")
	if _, err := w.Provision.Confirm(t.Context(), before.id()); err != nil || w.node(before).State != keyring.NodeActive {
		t.Errorf("node that joined before the suspension: state %v, Confirm error %v; want active and no error",
			w.node(before).State, err)
	}
	_, _, err = w.Provision.SuspendKey(t.Context(), "admin/ana", secret.ID(), "")
	wantKind(t, "again", err, fault.Conflict, "it is suspended")

	k, _, err = w.Provision.ResumeKey(t.Context(), "admin/ben", secret.ID())
	must.Do(t, err)
	if k.State != keyring.KeyActive || k.Reason != "" {
		t.Errorf("ResumeKey = %+v, want an active key without a reason", k)
	}
	w.joined(secret, "after", "eu-west")

	// The key's lifetime keeps running while it is suspended.
	must.Do(t, errOf3(w.Provision.SuspendKey(t.Context(), "admin/ana", "fleet", "")))
	w.clock.advance(48 * time.Hour)
	k, _, err = w.Provision.ResumeKey(t.Context(), "admin/ana", "fleet")
	must.Do(t, err)
	if k.State != keyring.KeyExpired {
		t.Errorf("state of a key that is resumed after its expiry = %s, want expired", k.State)
	}

	for action, by := range map[string]string{"key.suspend": "admin/ana", "key.resume": "admin/ben"} {
		if rs := w.auditLog.with(audit.KindAdmin, "action", action); len(rs) != 2 || rs[0].Actor.Subject != by ||
			rs[0].Detail["key"] != secret.ID() {
			t.Errorf("%s audit records = %+v, want two, the first by %v and for this key", action, rs, by)
		}
	}
	if rs := w.auditLog.with(audit.KindAdmin, "reason", "under investigation"); len(rs) != 1 {
		t.Errorf("audit records with the suspension reason = %d, want 1", len(rs))
	}

	_, _, err = w.Provision.ResumeKey(t.Context(), "admin/ana", "nine")
	wantKind(t, "an unknown one", err, fault.NotFound, "nine")
}

func errOf3[A, B any](_ A, _ B, err error) error { return err }

func TestControlKeyNeedsSecondAdminApproval(t *testing.T) {
	t.Parallel()
	w := start(t)
	early := w.issue(grantsControl)
	if s := w.key(early.ID()).State; s != keyring.KeyActive {
		t.Errorf("state of a control key without the approval setting = %s, want active", s)
	}

	must.Do(t, errOf2(w.Apply(t.Context(), "admin/ana", apply(t, controlKeyApprovalSettings))))
	if s := w.key(w.issue(nil).ID()).State; s != keyring.KeyActive {
		t.Errorf("state of a proxy-only key = %s, want active", s)
	}

	secret := w.issue(grantsControl)
	if k := w.key(secret.ID()); !k.AwaitsApproval() || w.key(early.ID()).State != keyring.KeyActive {
		t.Errorf("new control key = %+v, want it to await approval while the earlier key stays active", k)
	}
	_, err := w.Provision.Join(t.Context(), newJoiner(t, secret, "web-1", "eu-west").attempt())
	wantKind(t, "join", err, fault.Denied, "awaits the approval of another administrator than admin/ana")

	_, _, _, err = w.Provision.ApproveKey(t.Context(), "admin/ana", secret.ID())
	wantKind(t, "by who asked for it", err, fault.Denied, "another administrator must")
	approved, predecessor, _, err := w.Provision.ApproveKey(t.Context(), "admin/ben", secret.ID())
	must.Do(t, err)
	if approved.State != keyring.KeyActive || approved.ApprovedBy != "admin/ben" ||
		approved.ApprovedAt.IsZero() || predecessor != nil {
		t.Errorf("ApproveKey = %+v with predecessor %+v, want an active key approved by admin/ben and no predecessor",
			approved, predecessor)
	}
	w.joined(secret, "web-1", "eu-west")

	_, _, _, err = w.Provision.ApproveKey(t.Context(), "admin/ben", secret.ID())
	wantKind(t, "again", err, fault.Conflict, "is not awaiting approval")
	if rs := w.auditLog.with(audit.KindAdmin, "action", "key.approve"); len(rs) != 1 ||
		rs[0].Actor.Subject != "admin/ben" || rs[0].Detail["issued_by"] != "admin/ana" {
		t.Errorf("key.approve audit records = %+v, want one by admin/ben with issued_by admin/ana", rs)
	}

	// A key that was issued under the setting still needs approval after the setting is removed.
	waiting := w.issue(grantsControl)
	must.Do(t, errOf2(w.Delete(t.Context(), "admin/ana", resource.Ref{Kind: "Settings", Name: "mesh"})))
	if s := w.key(w.issue(grantsControl).ID()).State; s != keyring.KeyActive {
		t.Errorf("state of a control key issued after the setting was removed = %s, want active", s)
	}
	_, err = w.Provision.Join(t.Context(), newJoiner(t, waiting, "web-2", "eu-west").attempt())
	wantKind(t, "join", err, fault.Denied, "awaits the approval")

	asked := w.issue(func(r *iapmeshv1.IssueKeyRequest) { r.NeedsApproval = true })
	if k := w.key(asked.ID()); !k.AwaitsApproval() {
		t.Errorf("key issued with NeedsApproval = %+v, want it to await approval", k)
	}
}

func TestPredecessorStaysActiveUntilSuccessorIsApproved(t *testing.T) {
	t.Parallel()
	w := start(t)
	secret := w.issue(func(r *iapmeshv1.IssueKeyRequest) { grantsControl(r); r.Name = "controls" })
	must.Do(t, errOf2(w.Apply(t.Context(), "admin/ana", apply(t, controlKeyApprovalSettings))))
	next, err := keyring.GenerateKey(w.pin, nil)
	must.Do(t, err)
	rotate := func(by string, pub ed25519.PublicKey) (*keyring.Key, *keyring.Key, error) {
		before, after, _, err := w.Provision.RotateKey(t.Context(), by,
			&iapmeshv1.RotateKeyRequest{Key: "controls", SuccessorPublicKey: pub, Grace: durationpb.New(time.Hour)})
		return before, after, err
	}

	before, after, err := rotate("admin/ana", next.PublicKey())
	must.Do(t, err)
	if before.State != keyring.KeyActive || before.Successor != "" || !after.AwaitsApproval() ||
		after.Predecessor != secret.ID() {
		t.Errorf("RotateKey returned old key %+v and new key %+v, want the old key still active and the new key awaiting approval",
			before, after)
	}

	w.joined(secret, "meanwhile", "eu-west")
	_, err = w.Provision.Join(t.Context(), newJoiner(t, next, "early", "eu-west").attempt())
	wantKind(t, "join by the successor", err, fault.Denied, "awaits the approval")
	_, _, err = rotate("admin/ben", public(newKey(t)))
	wantKind(t, "another rotation", err, fault.Conflict, next.ID()+" awaits approval")
	_, _, _, err = w.Provision.ApproveKey(t.Context(), "admin/ana", "controls")
	wantKind(t, "by who asked for it", err, fault.Denied, "another administrator must")

	w.clock.advance(2 * time.Hour)
	approved, old, _, err := w.Provision.ApproveKey(t.Context(), "admin/ben", "controls")
	must.Do(t, err)
	if approved.ID != next.ID() || approved.State != keyring.KeyActive || old.State != keyring.KeyRetiring ||
		old.GraceUntil != approved.ApprovedAt.Add(time.Hour) {
		t.Errorf("ApproveKey returned new key %+v and old key %+v, want the new key active and the old key retiring for an hour from the approval",
			approved, old)
	}

	w.joined(secret, "in-grace", "eu-west")
	w.joined(next, "by-successor", "eu-west")
	w.clock.advance(time.Hour + 2*keyring.Skew)
	waittest.Eventually(w.t, "the old key is retired", func() bool { return w.key(secret.ID()).State == keyring.KeyRetired })

	// A successor cannot be approved once its predecessor has been revoked, but it can still be revoked
	// itself.
	last := newKey(t)
	_, _, err = rotate("admin/ben", public(last))
	must.Do(t, err)
	must.Do(t, errOf4(w.Provision.RevokeKey(t.Context(), "admin/ana", &iapmeshv1.RevokeKeyRequest{Key: next.ID()})))
	_, _, _, err = w.Provision.ApproveKey(t.Context(), "admin/ana", keyring.KeyID(public(last)))
	wantKind(t, "approve", err, fault.Conflict, "is revoked now")
	must.Do(t, errOf4(w.Provision.RevokeKey(t.Context(), "admin/ana",
		&iapmeshv1.RevokeKeyRequest{Key: keyring.KeyID(public(last))})))
}

func errOf4[A, B, C any](_ A, _ B, _ C, err error) error { return err }

// A leader that cannot read the configuration does not know whether approval is required, so it refuses to
// issue any key that might need approval.
func TestUnreadableConfigBlocksIssuingControlKeys(t *testing.T) {
	t.Parallel()
	w := start(t)
	m := &iapmeshv1.Manifest{Entries: []*iapmeshv1.ManifestEntry{{Kind: "Settings", Name: "mesh",
		Hash: make([]byte, 32)}}}
	at, err := w.engine.Commit(t.Context(), store.Txn{Puts: []store.Entry{state.PutManifest(m)}})
	must.Do(t, err)
	waittest.Eventually(w.t, "the view includes the broken manifest", func() bool { return !w.view().Revision.Before(at) })

	req := &iapmeshv1.IssueKeyRequest{PublicKey: public(newKey(t)), Name: "controls"}
	grantsControl(req)
	_, _, err = w.Provision.IssueKey(t.Context(), "admin/ana", req)
	wantKind(t, "issue", err, fault.Unavailable, "the configuration is not in force")

	if k := w.key(w.issue(nil).ID()); k.State != keyring.KeyActive {
		t.Errorf("state of a proxy-only key = %s, want active", k.State)
	}
}

// The caller supplies the public key, so it must be rejected if the mesh already uses it for anything else.
func TestIssueAndRotateRejectPublicKeyInUse(t *testing.T) {
	t.Parallel()
	w := start(t)
	node := w.joined(w.boot, "web-1", "eu-west")

	for what, pub := range map[string]ed25519.PublicKey{
		"a provisioning key": w.boot.PublicKey(), "a node's": public(node.node),
		"a session key": public(node.session), "an administrator's": public(w.admin),
	} {
		_, _, err := w.Provision.IssueKey(t.Context(), "admin/ana",
			&iapmeshv1.IssueKeyRequest{PublicKey: pub, Name: "x", Grants: []iapmeshv1.Role{2}})
		wantKind(t, what, err, fault.Conflict, what)

		_, _, _, err = w.Provision.RotateKey(t.Context(), "admin/ana",
			&iapmeshv1.RotateKeyRequest{Key: "bootstrap", SuccessorPublicKey: pub})
		if what == "a provisioning key" { // the bootstrap key cannot be its own successor
			wantKind(t, what, err, fault.Invalid, "generate a new key")
			continue
		}
		wantKind(t, what, err, fault.Conflict, what)
	}
}
