package provision

import (
	"cmp"
	"context"
	"crypto/ed25519"
	"crypto/x509"
	"maps"
	"slices"

	"github.com/iapmesh/iapmesh/audit/action"
	"github.com/iapmesh/iapmesh/internal/diag"
	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/internal/revision"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node/control/txn"
	"github.com/iapmesh/iapmesh/node/control/txn/receipt"
	"github.com/iapmesh/iapmesh/node/state"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// RenewAdmin renews the calling administrator's certificate for their existing key.
func (s *Service) RenewAdmin(
	ctx context.Context, req *iapmeshv1.RenewAdminRequest,
) (*iapmeshv1.RenewAdminResponse, error) {
	by := txn.Caller(ctx)
	request, err := keyring.ParseCSR(req.Csr)
	if err != nil {
		return nil, err
	}
	public := request.PublicKey.(ed25519.PublicKey) // ParseCSR accepts only Ed25519 keys

	var admin keyring.Admin
	_, err = s.Act(ctx, "renew administrator", func(t *txn.Tx) error {
		a, err := t.Admin(keyring.AdminID(public))
		if err != nil {
			return err
		}
		if "admin/"+a.Name != by {
			return fault.New(fault.Denied, "the request is for another administrator's key")
		}

		if admin, err = keyring.RenewAdmin(*a, t.Now); err != nil {
			return err
		}
		if _, done := receipt.Earlier(ctx, nil); done { // a retry only needs a new certificate
			return nil
		}

		t.Put(state.PutAdmin(&admin))
		t.Record(action.RenewAdmin, by, map[string]string{"name": admin.Name})
		receipt.Checkpoint(ctx)
		return nil
	})
	if err != nil {
		return nil, err
	}

	v, err := s.View()
	if err != nil {
		return nil, err
	}
	authority, key, err := s.Secrets.Authority(v)
	if err != nil {
		return nil, err
	}

	cert, err := keyring.IssueAdmin(*authority, key, request,
		keyring.AdminTemplate{TrustDomain: v.Keyring.Mesh.TrustDomain, Name: admin.Name, Now: s.WriteTime()})
	if err != nil {
		return nil, err
	}

	return &iapmeshv1.RenewAdminResponse{Certificate: cert.Raw, Bundle: v.Keyring.RootsDER()}, nil
}

// IssueAdmin creates an administrator for the public key in the certificate request. It is idempotent.
func (s *Service) IssueAdmin(
	ctx context.Context, req *iapmeshv1.IssueAdminRequest,
) (*iapmeshv1.IssueAdminResponse, error) {
	// Only stored records may lack a role, which makes them owners.
	if req.Role == iapmeshv1.AdminRole_ADMIN_ROLE_UNSPECIFIED {
		return nil, fault.New(fault.Invalid, "administrator %.64q was not created, because the request has no "+
			"role: set role to ADMIN_ROLE_VIEWER, ADMIN_ROLE_OPERATOR or ADMIN_ROLE_OWNER", req.Name)
	}

	order := adminRequest{csr: req.Csr, action: action.IssueAdmin, by: txn.Caller(ctx)}
	issued, err := s.issueAdmin(ctx, order, func(t *txn.Tx, key ed25519.PublicKey) (keyring.Admin, error) {
		return keyring.NewAdmin(req.Name, state.AdminRoleOf(req.Role), key, t.Now)
	})
	if err != nil {
		return nil, err
	}
	admin := &issued.admin
	return &iapmeshv1.IssueAdminResponse{Admin: state.AdminProto(admin), Certificate: issued.cert.Raw,
		Bundle: issued.roots, Rollout: s.Rollout(issued.at)}, nil
}

// RecoverOwner creates an owner for a caller that has authenticated with a control node's key. This is not a
// privilege escalation, because a control node already holds the CA key and writes the state when it is the
// leader.
func (s *Service) RecoverOwner(
	ctx context.Context, nodeID string, req *iapmeshv1.RecoverOwnerRequest,
) (*iapmeshv1.RecoverOwnerResponse, error) {
	if len(req.Reason) > keyring.MaxReason {
		return nil, fault.New(fault.Invalid, "reason: %d bytes, "+
			"expected at most %d", len(req.Reason), keyring.MaxReason)
	}

	order := adminRequest{csr: req.Csr, action: action.RecoverOwner, by: "node/" + nodeID,
		detail: map[string]string{"node": nodeID, "reason": req.Reason}}
	issued, err := s.issueAdmin(ctx, order, func(t *txn.Tx, key ed25519.PublicKey) (keyring.Admin, error) {
		n, err := t.Node(nodeID)
		if err != nil {
			return keyring.Admin{}, err
		}
		return keyring.RecoveredAdmin(req.Name, key, n, t.Now)
	})
	if err != nil {
		return nil, err
	}

	admin := &issued.admin
	return &iapmeshv1.RecoverOwnerResponse{Admin: state.AdminProto(admin), Certificate: issued.cert.Raw,
		Bundle: issued.roots}, nil
}

// adminRequest describes a request to create an administrator.
type adminRequest struct {
	csr    []byte
	action action.Action
	by     string
	detail map[string]string // extra details for the audit record
}

// issuedAdmin holds an administrator's record and newly issued certificate.
type issuedAdmin struct {
	admin keyring.Admin
	cert  *x509.Certificate
	roots [][]byte
	fresh bool // false if an earlier request already created the administrator
	at    revision.Revision
}

// issueAdmin calls rule to build an administrator record for the key in a certificate request, commits the
// record and issues a certificate for the key.
func (s *Service) issueAdmin(
	ctx context.Context, order adminRequest, rule func(*txn.Tx, ed25519.PublicKey) (keyring.Admin, error),
) (out issuedAdmin, err error) {
	csr, err := keyring.ParseCSR(order.csr)
	if err != nil {
		return out, err
	}

	out.at, err = s.Act(ctx, "issue administrator", func(t *txn.Tx) error {
		wanted, err := rule(t, csr.PublicKey.(ed25519.PublicKey)) // ParseCSR accepts only Ed25519 keys
		if err != nil {
			return err
		}
		if out.admin, out.fresh, err = newAdmin(t, wanted); err != nil {
			return err
		}

		// Issue the certificate before committing, so that a failure does not leave the name taken by an
		// administrator who has no certificate.
		authority, key, err := s.Secrets.Authority(t.View)
		if err != nil {
			return err
		}
		out.cert, err = keyring.IssueAdmin(*authority, key, csr,
			keyring.AdminTemplate{TrustDomain: t.View.Keyring.Mesh.TrustDomain, Name: out.admin.Name, Now: t.Now})
		if err != nil {
			return err
		}

		out.roots, t.Certain = t.View.Keyring.RootsDER(), true
		if out.fresh {
			t.Put(state.PutAdmin(&out.admin))
			detail := map[string]string{"name": out.admin.Name, "id": out.admin.ID, "role": string(out.admin.Role)}
			maps.Copy(detail, order.detail)
			t.Record(order.action, order.by, detail)
			receipt.Complete(ctx, &iapmeshv1.IssueAdminResponse{Admin: state.AdminProto(&out.admin),
				Certificate: out.cert.Raw, Bundle: out.roots})
		}
		return nil
	})

	return out, err
}

// newAdmin checks that admin can be created and returns the record to use. If the key is already registered
// with the same name and role, newAdmin returns the existing record and fresh is false.
func newAdmin(t *txn.Tx, admin keyring.Admin) (_ keyring.Admin, fresh bool, err error) {
	have, err := t.Admin(admin.ID)
	switch {
	case err == nil && have.Name == admin.Name && have.Role == admin.Role:
		return *have, false, have.Check(t.Now)
	case err == nil:
		return admin, false, fault.WithCode(fault.New(fault.Conflict,
			"the key belongs to administrator %s (%s), who has the role %s", have.Name, have.ID, have.Role),
			diag.ErrorAlreadyExists, diag.Admin.Ref(have.Name))
	case !fault.Is(err, fault.NotFound):
		return admin, false, err
	}

	for _, other := range t.View.Keyring.Admins {
		if other.Name == admin.Name && other.RevokedAt.IsZero() {
			return admin, false, fault.WithCode(fault.New(fault.Conflict,
				"name %q is taken by administrator %s: choose another name, or revoke that administrator first",
				admin.Name, other.ID), diag.ErrorAlreadyExists, diag.Admin.Ref(other.Name))
		}
	}

	return admin, true, nil
}

// RevokeAdmin revokes an administrator by ID or name. The last valid owner cannot be revoked. Administrators
// also cannot revoke themselves, because their connection would close before the response arrived.
func (s *Service) RevokeAdmin(
	ctx context.Context, req *iapmeshv1.RevokeAdminRequest,
) (*iapmeshv1.RevokeAdminResponse, error) {
	return s.revokeAdmin(ctx, req, false)
}

// revokeAdmin implements RevokeAdmin. If lost is true, it is reapplying a revocation that the mesh lost, and
// revokes even the last owner: the owner's successor was lost too, and the revoked profile may have leaked.
// "iapmesh recover admin" can then create a new owner.
func (s *Service) revokeAdmin(
	ctx context.Context, req *iapmeshv1.RevokeAdminRequest, lost bool,
) (*iapmeshv1.RevokeAdminResponse, error) {
	var admin keyring.Admin
	at, err := s.Act(ctx, "revoke administrator", func(t *txn.Tx) error {
		id, err := findAdmin(t, req.Admin)
		if err != nil {
			return err
		}
		have, err := t.Admin(id)
		if err != nil {
			return err
		}

		admin = *have
		if !have.RevokedAt.IsZero() {
			return nil
		}

		if err := checkOwnerRemains(t, have); err != nil && !(lost && fault.Is(err, fault.Denied)) {
			return err
		}
		if txn.Caller(ctx) == "admin/"+have.Name {
			return fault.New(fault.Denied,
				"administrator %s: you cannot revoke your own access; ask another administrator", have.Name)
		}

		if admin, err = keyring.RevokeAdmin(*have, req.Reason, t.Now); err != nil {
			return err
		}

		t.Put(state.PutAdmin(&admin))
		t.Record(action.RevokeAdmin, txn.Caller(ctx),
			map[string]string{"name": admin.Name, "id": admin.ID, "reason": req.Reason})
		receipt.Complete(ctx, &iapmeshv1.RevokeAdminResponse{Admin: state.AdminProto(&admin)})
		return nil
	})
	if err != nil {
		return nil, err
	}

	return &iapmeshv1.RevokeAdminResponse{Admin: state.AdminProto(&admin), Rollout: s.Rollout(at)}, nil
}

// findAdmin resolves ref to an administrator ID. ref is either an ID or the name of an administrator who has
// not been revoked.
func findAdmin(t *txn.Tx, ref string) (id string, err error) {
	if t.View.Keyring.Admins[ref] != nil {
		return ref, nil
	}
	for _, a := range t.View.Keyring.Admins {
		if a.Name == ref && a.RevokedAt.IsZero() {
			return a.ID, nil
		}
	}
	for _, s := range t.View.AdminSessions() {
		if ref != "" && (ref == s.Id || ref == s.Subject || ref == s.Email) {
			return "", fault.New(fault.Invalid, "%.64q is an SSO login, not a stored profile: use \"iapmesh "+
				"revoke user\" to end all of a user's sessions, or \"iapmesh revoke session\" to end one", ref)
		}
	}
	return "", fault.About(fault.New(fault.NotFound,
		"%.64q is neither an administrator's ID nor the name of an unrevoked administrator", ref),
		diag.Admin.Ref(ref))
}

// checkOwnerRemains returns Denied if gone is the last valid owner, because revoking that owner would lock
// everyone out.
func checkOwnerRemains(t *txn.Tx, gone *keyring.Admin) error {
	if gone.Check(t.Now) != nil || gone.Role != keyring.Owner {
		return nil
	}
	for id := range t.View.Keyring.Admins {
		if id == gone.ID {
			continue
		}
		other, err := t.Admin(id)
		if err != nil {
			return err
		}
		if other.Check(t.Now) == nil && other.Role == keyring.Owner {
			return nil
		}
	}
	return fault.New(fault.Denied, "administrator %s is the last valid owner: issue another owner first",
		gone.Name)
}

// ListAdmins lists all stored profiles, with revoked profiles last, and all valid administrator sessions.
// Editors and the jobs of pull requests see only their own current session.
func (s *Service) ListAdmins(
	ctx context.Context, _ *iapmeshv1.ListAdminsRequest,
) (*iapmeshv1.ListAdminsResponse, error) {
	v, err := s.View()
	if err != nil {
		return nil, err
	}
	out := &iapmeshv1.ListAdminsResponse{Sessions: validAdminSessions(v, s.Now())}
	if !txn.SeesUsers(ctx) {
		out.Sessions = slices.DeleteFunc(out.Sessions, func(session *iapmeshv1.AdminSession) bool {
			return session.Id != txn.Actor(ctx).SessionID
		})
		return out, nil
	}

	for _, a := range v.Keyring.Admins {
		out.Admins = append(out.Admins, state.AdminProto(a))
	}
	rank := func(a *iapmeshv1.Admin) int {
		if a.RevokedAt != nil {
			return 1
		}
		return 0
	}
	slices.SortFunc(out.Admins, func(a, b *iapmeshv1.Admin) int {
		return cmp.Or(cmp.Compare(rank(a), rank(b)), cmp.Compare(a.Name, b.Name), cmp.Compare(a.Id, b.Id))
	})
	return out, nil
}
