package control_test

import (
	"crypto/ed25519"
	"testing"

	"github.com/iapmesh/iapmesh/audit"
	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/internal/identity"
	"github.com/iapmesh/iapmesh/internal/revision"
	"github.com/iapmesh/iapmesh/keyring"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
	"github.com/iapmesh/iapmesh/testkit/must"
	"github.com/iapmesh/iapmesh/testkit/waittest"
)

func sign(key []byte, node string) []byte {
	return ed25519.Sign(key, keyring.AnnouncementMessage(node))
}

func (w *fixture) revoke(target iapmeshv1.RevokeTarget, value string, block bool) (revision.Revision, error) {
	_, at, err := w.Provision.Revoke(w.t.Context(), "admin/ana",
		&iapmeshv1.RevokeRequest{Target: target, Value: value, Block: block, Reason: "test"})
	return at, err
}

const (
	user    = iapmeshv1.RevokeTarget_REVOKE_TARGET_USER
	session = iapmeshv1.RevokeTarget_REVOKE_TARGET_SESSION
	signing = iapmeshv1.RevokeTarget_REVOKE_TARGET_SIGNING_KEY
	onNode  = iapmeshv1.RevokeTarget_REVOKE_TARGET_NODE
)

func TestRevokeRejectsUnknownServiceUnlessBlocking(t *testing.T) {
	t.Parallel()
	w := start(t)
	must.Do(t, errOf2(w.Apply(t.Context(), "admin/ana", apply(t, "kind: Service\nname: ci-shop\n"))))
	_, err := w.revoke(user, "service/ci-shops", false)
	wantKind(t, "a name with a mistake", err, fault.NotFound, `did you mean "ci-shop"`)
	must.Do(t, errOf2(w.revoke(user, "service/ci-shop", false)))
	must.Do(t, errOf2(w.revoke(user, "service/later", true))) // a service can be blocked before it exists
}

func TestRevokeEndsExistingSessionsAndBlockLastsUntilLifted(t *testing.T) {
	t.Parallel()
	w := start(t)
	before := w.view().Revision
	at, err := w.revoke(user, "okta/ana", false)
	must.Do(t, err)
	ring := func() *keyring.Snapshot { return w.view().Keyring }
	if ring().RevocationOf(withSubject("okta/ana"), "s", before) == nil || ring().RevocationOf(withSubject("okta/ana"), "s", at) != nil ||
		ring().BlockOf(withSubject("okta/ana")) != nil {
		t.Error("after revoking the user, want earlier sessions revoked, later sessions valid and no block")
	}

	again, err := w.revoke(user, "okta/ana", true)
	must.Do(t, err)
	if !after(again, at) || ring().BlockOf(withSubject("okta/ana")) == nil {
		t.Error("after a revocation with block, want a newer revision and the user blocked")
	}

	_, err = w.revoke(user, "okta/ana", false)
	must.Do(t, err)
	if r := ring().BlockOf(withSubject("okta/ana")); r == nil || !r.ExpiresAt.IsZero() {
		t.Errorf("block after a later revocation without block = %+v, want it still permanent", r)
	}

	_, err = w.revoke(session, "sid-1", false)
	must.Do(t, err)
	w.clock.advance(keyring.MaxSession + 2*keyring.Skew)
	waittest.Eventually(w.t, "the session revocation is pruned",
		func() bool { return ring().Revocations[keyring.RevokeSession]["sid-1"] == nil })
	if ring().BlockOf(withSubject("okta/ana")) == nil {
		t.Error("the block was pruned along with the session revocation, want it kept")
	}

	must.Do(t, errOf2(w.Provision.Lift(t.Context(), "admin/ana", keyring.RevokeSubject, "okta/ana")))
	if ring().BlockOf(withSubject("okta/ana")) != nil || ring().RevocationOf(withSubject("okta/ana"), "s", w.view().Revision) != nil {
		t.Error("the user is still blocked or revoked after Lift")
	}
	if ring().RevocationOf(withSubject("okta/ana"), "s", before) == nil {
		t.Error("a session from before the revocation is valid after Lift, want it still revoked")
	}
	_, err = w.Provision.Lift(t.Context(), "admin/ana", keyring.RevokeSubject, "okta/ana")
	wantKind(t, "lift again", err, fault.NotFound, "nothing to lift")

	if n := len(w.auditLog.with(audit.KindRevocation, "value", "okta/ana")); n != 3 {
		t.Errorf("revocation audit records for the user = %d, want 3", n)
	}
	if len(w.auditLog.with(audit.KindAdmin, "action", "revocation.lift")) != 1 {
		t.Error("the audit log does not have exactly one revocation.lift record")
	}
}

func TestRevokeRejectsInvalidTargets(t *testing.T) {
	t.Parallel()
	w := start(t)
	for what, tc := range map[string]struct {
		target iapmeshv1.RevokeTarget
		value  string
		block  bool
		kind   fault.Kind
	}{
		"nothing":               {0, "x", false, fault.Invalid},
		"a session, blocked":    {session, "x", true, fault.Invalid},
		"no session's id":       {session, "a/b", false, fault.Invalid},
		"an e-mail":             {user, "ana@example.com", false, fault.Invalid},
		"an unknown node":       {onNode, "n-x", false, fault.NotFound},
		"an unknown key":        {signing, "s-x", false, fault.NotFound},
		"a user with a newline": {user, "okta/a\nb", false, fault.Invalid},
	} {
		before := w.view().Revision
		_, err := w.revoke(tc.target, tc.value, tc.block)
		wantKind(t, what, err, tc.kind, "")
		if w.view().Revision != before {
			t.Errorf("%s: the rejected revocation advanced the revision, want no write", what)
		}
	}
}

func TestRevokedNodeCannotRenewAndRevokedSigningKeyIsReplaced(t *testing.T) {
	t.Parallel()
	w := start(t)
	j, kept := w.joined(w.boot, "web-1", "eu-west"), w.joined(w.boot, "web-2", "eu-west")
	kid := w.view().Keyring.ActiveSessionKey(kept.id()).KID

	_, err := w.revoke(onNode, "web-1", false)
	must.Do(t, err)
	if n := w.node(j); n.State != keyring.NodeRevoked || n.Reason != "test" ||
		w.view().Keyring.ActiveSessionKey(j.id()) != nil {
		t.Errorf("node after the revocation = %+v, want revoked with reason \"test\" and no active session key", n)
	}

	_, err = w.Provision.Join(t.Context(), j.attempt())
	wantKind(t, "it joins again", err, fault.Denied, "join again")
	_, err = w.Provision.Renew(t.Context(), j.id(), j.body.Csr)
	wantKind(t, "it renews", err, fault.Denied, "revoked")
	_, err = w.Provision.Confirm(t.Context(), j.id())
	wantKind(t, "it confirms", err, fault.Conflict, "revoked")

	_, err = w.revoke(signing, kid, false)
	must.Do(t, err)
	if k := w.view().Keyring.SigningKeys[kid]; k.State != keyring.SigningRevoked {
		t.Errorf("state of the signing key = %s, want revoked", k.State)
	}

	next := newKey(t) // the node sees that it has no active key, and announces a new one
	must.Do(t, errOf2(w.Secrets.AnnounceSigningKey(t.Context(), kept.id(),
		&iapmeshv1.AnnounceSigningKeyRequest{PublicKey: public(next), Proof: sign(next, kept.id())})))
	if k := w.view().Keyring.ActiveSessionKey(kept.id()); k == nil || k.KID == kid {
		t.Errorf("active session key = %+v, want the newly announced key to be active immediately", k)
	}

	_, err = w.Secrets.AnnounceSigningKey(t.Context(), kept.id(),
		&iapmeshv1.AnnounceSigningKeyRequest{PublicKey: public(kept.session), Proof: sign(kept.session, kept.id())})
	wantKind(t, "the revoked key again", err, fault.Conflict, "revoked")
}

// Reports are untrusted input, so a nil report must not crash the leader.
func TestLeaderToleratesNilReports(t *testing.T) {
	t.Parallel()
	w := start(t)
	for range 3 {
		w.Reports.Set(w.firstNode.id(), nil)
	}

	must.Do(t, errOf2(w.Status(t.Context())))
	if r := w.Rollout(w.view().Revision); r.Complete {
		t.Errorf("rollout = %+v, want it incomplete", r)
	}
	if n, err := w.view().Keyring.FindNode("founder"); err != nil || n.ID != w.firstNode.id() {
		t.Errorf("FindNode(founder) = %v, %v; want the first node", n, err)
	}
}

func TestSessionRevocationCannotBeLifted(t *testing.T) {
	t.Parallel()
	w := start(t)
	before := w.view().Revision
	must.Do(t, errOf2(w.revoke(iapmeshv1.RevokeTarget_REVOKE_TARGET_SESSION, "stolen", false)))
	_, err := w.Provision.Lift(t.Context(), "admin/ana", keyring.RevokeSession, "stolen")
	wantKind(t, "lift", err, fault.Invalid, "cannot be deleted")
	if w.view().Keyring.RevocationOf(withSubject("okta/ana"), "stolen", before) == nil {
		t.Error("the revoked session is valid after the rejected Lift, want it still revoked")
	}
}

func withSubject(subject string) *identity.Identity { return &identity.Identity{Subject: subject} }
