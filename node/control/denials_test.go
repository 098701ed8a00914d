package control_test

import (
	"crypto/ed25519"
	"testing"
	"time"

	"github.com/iapmesh/iapmesh/audit"
	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node/control/txn"
	"github.com/iapmesh/iapmesh/node/state"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
	"github.com/iapmesh/iapmesh/testkit/must"
	"github.com/iapmesh/iapmesh/testkit/waittest"
)

// signedDenial returns the wire form of a denial signed with an administrator's key.
func (w *fixture) signedDenial(
	key ed25519.PrivateKey, kind keyring.DenialKind, value string, change func(*keyring.SignedDenial),
) []byte {
	w.t.Helper()
	d := keyring.SignedDenial{
		Denial: keyring.Denial{Kind: kind, Value: value, Reason: "test", By: keyring.AdminID(public(key)),
			At: w.clock.now()},
		Mesh: "m-1", Epoch: w.view().Revision.Epoch, Nonce: make([]byte, 16),
	}
	if change != nil {
		change(&d)
	}
	raw, err := state.SignDenial(d, key)
	must.Do(w.t, err)
	return raw
}

func block(d *keyring.SignedDenial) { d.Block = true }

func TestSignedDenialIsCommittedOnceAsRevocation(t *testing.T) {
	t.Parallel()
	w := start(t)
	secret := w.issue(nil)
	px := w.joined(secret, "px", "eu-west")
	unused := w.issue(nil)

	ring := func() *keyring.Snapshot { return w.view().Keyring }
	eve := w.signedDenial(w.admin, keyring.DenySubject, "okta/eve", block)
	// A second denial of the same user, which someone withholds until after the block is lifted.
	withheld := w.signedDenial(w.admin, keyring.DenySubject, "okta/eve",
		func(d *keyring.SignedDenial) { d.Block, d.Nonce[0] = true, 1 })

	for _, raw := range [][]byte{
		eve, w.signedDenial(w.admin, keyring.DenySession, "sid-1", nil),
		w.signedDenial(w.admin, keyring.DenyNode, px.id(), nil),
		w.signedDenial(w.admin, keyring.DenyKey, unused.ID(), nil),
	} {
		must.Do(t, w.Provision.CommitDenial(t.Context(), raw))
		must.Do(t, w.Provision.CommitDenial(t.Context(), raw)) // every node that holds the denial submits it
	}

	if ring().BlockOf(withSubject("okta/eve")) == nil || ring().Revocations[keyring.RevokeSession]["sid-1"] == nil ||
		w.node(px).State != keyring.NodeRevoked || w.key(unused.ID()).State != keyring.KeyRevoked {
		t.Error("not all denials were applied, want the user blocked and the session, node and key revoked")
	}
	if records := w.auditLog.with(audit.KindRevocation, "value", "okta/eve"); len(records) != 1 ||
		records[0].Actor.Subject != "admin/ana" || records[0].Detail["signed_at"] == "" {
		t.Errorf("revocation records for okta/eve = %+v, want one by admin/ana with signed_at", records)
	}

	w.clock.advance(time.Minute)
	must.Do(t, errOf2(w.Provision.Lift(t.Context(), "admin/ana", keyring.RevokeSubject, "okta/eve")))
	for _, raw := range [][]byte{eve, withheld} {
		must.Do(t, w.Provision.CommitDenial(t.Context(), raw))
		if ring().BlockOf(withSubject("okta/eve")) != nil {
			t.Fatal("a denial signed before the lift blocked the user again, want it ignored")
		}
	}

	w.clock.advance(2 * keyring.Skew)
	must.Do(t, w.Provision.CommitDenial(t.Context(), w.signedDenial(w.admin, keyring.DenySubject, "okta/eve", block)))
	if ring().BlockOf(withSubject("okta/eve")) == nil {
		t.Error("a denial signed after the lift did not block the user, want a block")
	}

	w.clock.advance(keyring.DenialLife + time.Hour)
	waittest.Eventually(w.t, "lifts older than any valid denial are forgotten",
		func() bool { return len(ring().Lifted) == 0 })
}

func TestInvalidSignedDenialsAreRejected(t *testing.T) {
	t.Parallel()
	w := start(t)
	bobKey := newKey(t)
	csr, err := keyring.NewCSR(bobKey)
	must.Do(t, err)
	_, err = w.Provision.IssueAdmin(txn.WithCaller(t.Context(), "admin/ana"),
		&iapmeshv1.IssueAdminRequest{Name: "bob", Csr: csr, Role: iapmeshv1.AdminRole_ADMIN_ROLE_OWNER})
	must.Do(t, err)

	viewer, operator := newKey(t), newKey(t)
	for name, a := range map[string]struct {
		key  ed25519.PrivateKey
		role iapmeshv1.AdminRole
	}{"vi": {viewer, iapmeshv1.AdminRole_ADMIN_ROLE_VIEWER}, "op": {operator, iapmeshv1.AdminRole_ADMIN_ROLE_OPERATOR}} {
		csr, err := keyring.NewCSR(a.key)
		must.Do(t, err)
		_, err = w.Provision.IssueAdmin(txn.WithCaller(t.Context(), "admin/ana"),
			&iapmeshv1.IssueAdminRequest{Name: name, Csr: csr, Role: a.role})
		must.Do(t, err)
	}
	must.Do(t, w.Provision.CommitDenial(t.Context(), w.signedDenial(operator, keyring.DenySession, "sid-op", nil)))

	ana, bob := keyring.AdminID(public(w.admin)), keyring.AdminID(public(bobKey))
	user := func(change func(*keyring.SignedDenial)) []byte {
		return w.signedDenial(w.admin, keyring.DenySubject, "okta/eve", change)
	}
	forged := user(nil)
	forged[0] ^= 1
	for name, tc := range map[string]struct {
		raw  []byte
		kind fault.Kind
		says string
	}{
		"nothing":  {nil, fault.Invalid, "0 bytes"},
		"too much": {make([]byte, 1025), fault.Invalid, "at most 1024"},
		"forged":   {forged, fault.Unauthenticated, "signature"},
		"by another than it says": {user(func(d *keyring.SignedDenial) { d.By = bob }), fault.Unauthenticated,
			"signature"},
		"by a stranger": {w.signedDenial(newKey(t), keyring.DenySubject, "okta/eve", nil),
			fault.Unauthenticated, "does not know administrator"},
		"by a viewer": {w.signedDenial(viewer, keyring.DenySubject, "okta/eve", nil), fault.Denied,
			"requires the role operator"},
		"of a node, by an operator": {w.signedDenial(operator, keyring.DenyNode, w.firstNode.id(), nil), fault.Denied,
			"requires the role owner"},
		"another mesh's": {user(func(d *keyring.SignedDenial) { d.Mesh = "m-2" }), fault.Denied,
			"m-2"},
		"another epoch's": {user(func(d *keyring.SignedDenial) { d.Epoch = 7 }), fault.Denied,
			"epoch 7"},
		"of long ago": {user(func(d *keyring.SignedDenial) {
			d.Block, d.At = true,
				d.At.Add(-keyring.DenialLife-time.Hour)
		}), fault.Denied, "it is too old"},
		"of sessions that are over": {user(
			func(d *keyring.SignedDenial) { d.At = d.At.Add(-keyring.MaxSession - time.Hour) }), fault.Denied,
			"it is too old"},
		"of tomorrow": {user(func(d *keyring.SignedDenial) { d.At = d.At.Add(24 * time.Hour) }),
			fault.Denied, "ahead"},
		"an administrator's own": {w.signedDenial(w.admin, keyring.DenyAdmin, ana, nil), fault.Denied,
			"your own"},
		"the control node that leads": {w.signedDenial(w.admin, keyring.DenyNode, w.firstNode.id(), nil),
			fault.Denied, ""},
	} {
		wantKind(t, name, w.Provision.CommitDenial(t.Context(), tc.raw), tc.kind, tc.says)
	}

	if w.view().Keyring.Revocations[keyring.RevokeSubject]["okta/eve"] != nil {
		t.Error("a rejected denial revoked okta/eve, want no revocation")
	}

	late := w.signedDenial(bobKey, keyring.DenyAdmin, ana, nil)
	must.Do(t, w.Provision.CommitDenial(t.Context(), w.signedDenial(w.admin, keyring.DenyAdmin, bob, nil)))
	wantKind(t, "an administrator who is revoked", w.Provision.CommitDenial(t.Context(), late), fault.Denied, "revoked")
}
