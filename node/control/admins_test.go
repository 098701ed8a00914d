package control_test

import (
	"bytes"
	"crypto/x509"
	"testing"

	"github.com/iapmesh/iapmesh/audit"
	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node/control/txn"
	"github.com/iapmesh/iapmesh/node/state"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
	"github.com/iapmesh/iapmesh/testkit/must"
)

// adminRequest returns a request to issue an owner with the given name and a new key.
func adminRequest(t testing.TB, name string) *iapmeshv1.IssueAdminRequest {
	t.Helper()
	csr, err := keyring.NewCSR(newKey(t))
	must.Do(t, err)
	return &iapmeshv1.IssueAdminRequest{Name: name, Csr: csr, Role: iapmeshv1.AdminRole_ADMIN_ROLE_OWNER}
}

func TestAdministratorCanBeIssuedIdempotentlyAndRevoked(t *testing.T) {
	t.Parallel()
	w := start(t)

	request := adminRequest(t, "bob")
	bob, err := w.Provision.IssueAdmin(txn.WithCaller(t.Context(), "admin/ana"), request)
	must.Do(t, err)
	leaf, err := x509.ParseCertificate(bob.Certificate)
	must.Do(t, err)
	record := w.view().Keyring.Admins[bob.Admin.Id]
	if record == nil || !record.PublicKey.Equal(leaf.PublicKey) || record.Check(w.clock.now()) != nil ||
		after(state.RevisionOf(bob.Rollout.Revision), w.view().Revision) {
		t.Fatalf("record of administrator %v = %+v, want a valid record with the certificate's key at the rollout's revision",
			bob.Admin, record)
	}
	if got := leaf.URIs[0].String(); got != "spiffe://mesh.test/admin/bob" || len(bob.Bundle) != 1 {
		t.Errorf("certificate has the ID %s and %d roots, want spiffe://mesh.test/admin/bob and 1", got, len(bob.Bundle))
	}

	again, err := w.Provision.IssueAdmin(txn.WithCaller(t.Context(), "admin/ana"), request)
	must.Do(t, err)
	if again.Admin.Id != bob.Admin.Id ||
		!w.view().Keyring.Admins[bob.Admin.Id].ExpiresAt.Equal(record.ExpiresAt) ||
		len(w.view().Keyring.Admins) != 2 {
		t.Error("repeating the same request created or changed an administrator, want it idempotent")
	}

	same := &iapmeshv1.IssueAdminRequest{Name: "bert", Csr: request.Csr, Role: request.Role}
	noRole := &iapmeshv1.IssueAdminRequest{Name: "cy", Csr: adminRequest(t, "cy").Csr}
	for what, tc := range map[string]struct {
		request *iapmeshv1.IssueAdminRequest
		kind    fault.Kind
		says    string
	}{
		"a name that is taken": {adminRequest(t, "ana"), fault.Conflict, `"ana"`},
		"a key that is taken":  {same, fault.Conflict, "bob"},
		"no name":              {adminRequest(t, ""), fault.Invalid, "name"},
		"no key":               {&iapmeshv1.IssueAdminRequest{Name: "cy", Role: request.Role}, fault.Invalid, ""},
		"no role":              {noRole, fault.Invalid, "has no role"},
	} {
		before := len(w.view().Keyring.Admins)
		_, err := w.Provision.IssueAdmin(txn.WithCaller(t.Context(), "admin/ana"), tc.request)
		wantKind(t, what, err, tc.kind, tc.says)
		if len(w.view().Keyring.Admins) != before {
			t.Errorf("%s: the rejected request created an administrator, want none", what)
		}
	}

	_, err = w.Provision.RevokeAdmin(txn.WithCaller(t.Context(), "admin/ana"),
		&iapmeshv1.RevokeAdminRequest{Admin: "nobody"})
	wantKind(t, "revoke nobody", err, fault.NotFound, "nobody")
	_, err = w.Provision.RevokeAdmin(txn.WithCaller(t.Context(), "admin/ana"),
		&iapmeshv1.RevokeAdminRequest{Admin: "ana"})
	wantKind(t, "revoke oneself", err, fault.Denied, "your own access")

	revoked, err := w.Provision.RevokeAdmin(txn.WithCaller(t.Context(), "admin/ana"),
		&iapmeshv1.RevokeAdminRequest{Admin: "bob", Reason: "left"})
	must.Do(t, err)
	if revoked.Admin.Reason != "left" || revoked.Admin.RevokedAt == nil ||
		after(state.RevisionOf(revoked.Rollout.Revision), w.view().Revision) {
		t.Errorf("RevokeAdmin = %+v, want the reason \"left\", a revocation time and an applied revision", revoked)
	}
	if err := w.view().Keyring.Admins[bob.Admin.Id].Check(w.clock.now()); !fault.Is(err, fault.Denied) {
		t.Errorf("Check of the revoked administrator = %v, want Denied", err)
	}

	_, err = w.Provision.RevokeAdmin(txn.WithCaller(t.Context(), "admin/ana"),
		&iapmeshv1.RevokeAdminRequest{Admin: bob.Admin.Id, Reason: "again"})
	must.Do(t, err)
	if w.view().Keyring.Admins[bob.Admin.Id].Reason != "left" {
		t.Error("a second revocation changed the reason of the first, want \"left\"")
	}
	_, err = w.Provision.IssueAdmin(txn.WithCaller(t.Context(), "admin/ana"), request)
	wantKind(t, "a revoked key", err, fault.Denied, "revoked")

	// The name can be reused after a revocation, but the key cannot.
	second, err := w.Provision.IssueAdmin(txn.WithCaller(t.Context(), "admin/ana"), adminRequest(t, "bob"))
	must.Do(t, err)
	if second.Admin.Id == bob.Admin.Id || bytes.Equal(second.Certificate, bob.Certificate) {
		t.Error("the new administrator bob has the revoked one's ID or certificate, want new ones")
	}
	if len(w.auditLog.with(audit.KindAdmin, "action", "admin.issue")) != 3 || // including the first owner
		len(w.auditLog.with(audit.KindAdmin, "action", "admin.revoke")) != 1 {
		t.Error("wrong number of audit records, want 3 for admin.issue and 1 for admin.revoke")
	}
}

func TestLastValidOwnerCannotBeRevoked(t *testing.T) {
	t.Parallel()
	w := start(t)
	w.pass(keyring.AdminLife / 2)
	bob, err := w.Provision.IssueAdmin(txn.WithCaller(t.Context(), "admin/ana"), adminRequest(t, "bob"))
	must.Do(t, err)

	operator := adminRequest(t, "op")
	operator.Role = iapmeshv1.AdminRole_ADMIN_ROLE_OPERATOR
	op, err := w.Provision.IssueAdmin(txn.WithCaller(t.Context(), "admin/ana"), operator)
	must.Do(t, err)
	if op.Admin.Role != operator.Role || w.view().Keyring.Admins[op.Admin.Id].Role != keyring.Operator {
		t.Errorf("issued administrator = %+v, want the role operator", op.Admin)
	}

	operator.Role = iapmeshv1.AdminRole_ADMIN_ROLE_OWNER
	_, err = w.Provision.IssueAdmin(txn.WithCaller(t.Context(), "admin/ana"), operator)
	wantKind(t, "another role for the same key", err, fault.Conflict, "role operator")

	// Ana's credential has now expired, so neither she nor the operator counts as another owner.
	w.pass(keyring.AdminLife/2 + 2*keyring.Skew)
	_, err = w.Provision.RevokeAdmin(txn.WithCaller(t.Context(), "admin/ana"),
		&iapmeshv1.RevokeAdminRequest{Admin: "bob"})
	wantKind(t, "revoke the last", err, fault.Denied, "last valid owner")
	if !w.view().Keyring.Admins[bob.Admin.Id].RevokedAt.IsZero() {
		t.Error("the last owner was revoked, want the record unchanged")
	}

	_, err = w.Provision.RevokeAdmin(txn.WithCaller(t.Context(), "admin/bob"),
		&iapmeshv1.RevokeAdminRequest{Admin: "ana", Reason: "gone"})
	must.Do(t, err)
}
