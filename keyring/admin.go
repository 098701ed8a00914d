package keyring

import (
	"crypto/ed25519"
	"slices"
	"strings"
	"time"

	"github.com/iapmesh/iapmesh/internal/diag"
	"github.com/iapmesh/iapmesh/internal/diag/wording"
	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/internal/text/names"
	"github.com/iapmesh/iapmesh/internal/text/phrase"
)

// AdminRole determines what an administrator may do.
type AdminRole string

// The administrator roles. Each role has all the permissions of the previous role. An operator can revoke
// sessions and make reversible changes, but can never obtain a key.
const (
	Viewer   AdminRole = "viewer"
	Operator AdminRole = "operator"
	Owner    AdminRole = "owner"
)

// Editor is the role of an administrator session whose only permissions come from zones. It is not in
// AdminRoles, so it includes no other role, and a stored profile cannot have it.
const Editor AdminRole = "editor"

// AdminRoles returns the roles in order of increasing privilege.
func AdminRoles() []AdminRole { return []AdminRole{Viewer, Operator, Owner} }

// Includes reports whether r has all the permissions of other. An unknown role has no permissions.
func (r AdminRole) Includes(other AdminRole) bool {
	own, needed := slices.Index(AdminRoles(), r), slices.Index(AdminRoles(), other)
	return needed >= 0 && own >= needed
}

// Require returns a Denied error unless r includes the needed role. name and action describe the caller and
// the operation in the error message.
func (r AdminRole) Require(needed AdminRole, name, action string) error {
	if r.Includes(needed) {
		return nil
	}
	return fault.WithCode(fault.New(fault.Denied,
		"%s has the role %s, but \"%s\" requires the role %s: ask an owner of the mesh", name, r, action, needed),
		diag.ErrorRoleRequired, diag.AdminRole.Ref(string(needed)))
}

// NeededRole returns the role that an administrator needs to issue a denial of this kind.
func (k DenialKind) NeededRole() AdminRole {
	if k == DenySession || k == DenySubject || k == DenyDevice {
		return Operator
	}
	return Owner
}

// AdminLife is the lifetime of an administrator's certificate and record.
const AdminLife = 90 * 24 * time.Hour

// AdminID derives the ID of an administrator's credential from its public key. The ID is "u-" followed by 16
// characters from a-z and 2-7.
func AdminID(pub ed25519.PublicKey) string { return derivedID("u-", "iapmesh/admin-id/v1", pub) }

// NewAdmin returns the record for a new administrator credential that is valid for 90 days.
func NewAdmin(name string, role AdminRole, pub ed25519.PublicKey, now time.Time) (Admin, error) {
	if err := names.Valid("administrator's name", name); err != nil {
		return Admin{}, err
	}
	if err := validPublicKey("administrator's key", pub); err != nil {
		return Admin{}, err
	}
	if !slices.Contains(AdminRoles(), role) {
		return Admin{}, fault.New(fault.Invalid, "role %.40q: choose viewer, operator or owner", string(role))
	}
	return Admin{ID: AdminID(pub), Name: name, Role: role, PublicKey: slices.Clone(pub), CreatedAt: now,
		ExpiresAt: now.Add(AdminLife)}, nil
}

// RecoveredAdmin returns the record for an owner credential that was recovered using the keys of the given
// control node, rather than issued by an administrator.
func RecoveredAdmin(name string, pub ed25519.PublicKey, on *Node, now time.Time) (Admin, error) {
	if !on.Trusted() || !on.HasRole(RoleControl) {
		return Admin{}, fault.New(fault.Denied, "node %s is not a trusted control node", on.Name)
	}
	a, err := NewAdmin(name, Owner, pub, now)
	a.Reason = wording.RecoveredOn + on.Name
	return a, err
}

// RecoveredOn returns the name of the control node on which RecoveredAdmin created the credential. It returns
// "" for all other credentials.
func (a *Admin) RecoveredOn() string {
	if name, recovered := wording.RecoveryNode(a.Reason); recovered && names.Valid("node", name) == nil {
		return name
	}
	return ""
}

// Check returns a Denied error if the credential is revoked or expired.
func (a *Admin) Check(now time.Time) error {
	switch {
	case !a.RevokedAt.IsZero():
		return fault.New(fault.Denied, "administrator %s: credential %s revoked at %s", a.Name,
			a.ID, phrase.Time(a.RevokedAt))
	case a.ExpiresAt.IsZero() || over(a.ExpiresAt, now):
		return fault.New(fault.Denied, "administrator %s: credential %s expired at %s", a.Name,
			a.ID, phrase.Time(a.ExpiresAt))
	}
	return nil
}

// MayRestore returns a Denied error unless the administrator is currently allowed to start a restore.
func (a *Admin) MayRestore(now time.Time) error {
	if err := a.Check(now); err != nil {
		return err
	}
	return a.Role.Require(Owner, "administrator "+a.Name, "restore")
}

// RenewAdmin extends a still-valid credential so that it expires 90 days from now.
func RenewAdmin(a Admin, now time.Time) (Admin, error) {
	if err := a.Check(now); err != nil {
		return a, err
	}
	a.ExpiresAt = now.Add(AdminLife)
	return a, nil
}

// RevokeAdmin permanently revokes a credential.
func RevokeAdmin(a Admin, reason string, now time.Time) (Admin, error) {
	if !a.RevokedAt.IsZero() {
		return a, nil
	}
	if err := validText("reason", reason, MaxReason); err != nil {
		return a, err
	}
	if a.RecoveredOn() != "" { // keep the evidence that the credential was recovered
		reason = strings.TrimSuffix(a.Reason+"; "+reason, "; ")
		reason = strings.ToValidUTF8(reason[:min(len(reason), MaxReason)], "")
	}
	a.RevokedAt, a.Reason = now, reason
	return a, nil
}
