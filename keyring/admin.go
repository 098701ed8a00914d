package keyring

import (
	"crypto/ed25519"
	"slices"
	"strings"
	"time"

	"github.com/iapmesh/iapmesh/internal/diag"
	"github.com/iapmesh/iapmesh/internal/diag/legacy"
	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/internal/text/names"
)

// AdminRole is what an administrator may do.
type AdminRole string

// The roles. Each may do all that the one before it may. An operator ends sessions, does what can be undone,
// and never gets a key.
const (
	Viewer   AdminRole = "viewer"
	Operator AdminRole = "operator"
	Owner    AdminRole = "owner"
)

// Editor is the role of a session that only Zones name. It is not among AdminRoles, so it includes no other
// role, and a stored profile cannot have it.
const Editor AdminRole = "editor"

// AdminRoles lists the roles, the least first.
func AdminRoles() []AdminRole { return []AdminRole{Viewer, Operator, Owner} }

// Includes reports whether the role may do what another one may. An unknown role may do nothing.
func (r AdminRole) Includes(other AdminRole) bool {
	own, needed := slices.Index(AdminRoles(), r), slices.Index(AdminRoles(), other)
	return needed >= 0 && own >= needed
}

// Require refuses somebody with this role what needs another one: Denied.
func (r AdminRole) Require(needed AdminRole, name, action string) error {
	if r.Includes(needed) {
		return nil
	}
	return fault.WithCode(fault.New(fault.Denied,
		"%s has the role %s, but \"%s\" requires the role %s: ask an owner of the mesh", name, r, action, needed),
		diag.ErrorRoleRequired, diag.AdminRole.Ref(string(needed)))
}

// NeededRole is the role that an administrator needs to refuse something of this kind.
func (k DenialKind) NeededRole() AdminRole {
	if k == DenySession || k == DenySubject || k == DenyDevice {
		return Operator
	}
	return Owner
}

// AdminLife is the life of an administrator's certificate and record.
const AdminLife = 90 * 24 * time.Hour

// AdminID names an administrator's credential: "u-" and 16 characters of a-z and 2-7.
func AdminID(pub ed25519.PublicKey) string { return derivedID("u-", "iapmesh/admin-id/v1", pub) }

// NewAdmin makes the record of a credential that is valid for 90 days.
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

// RecoveredAdmin makes the record of an owner whom no administrator has issued: somebody had the keys of this
// control node.
func RecoveredAdmin(name string, pub ed25519.PublicKey, on *Node, now time.Time) (Admin, error) {
	if !on.Trusted() || !on.HasRole(RoleControl) {
		return Admin{}, fault.New(fault.Denied, "node %s is not a trusted control node", on.Name)
	}
	a, err := NewAdmin(name, Owner, pub, now)
	a.Reason = "recovered on control node " + on.Name
	return a, err
}

// RecoveredOn returns the name of the control node of RecoveredAdmin; empty for other administrators.
func (a *Admin) RecoveredOn() string {
	if name, recovered := legacy.RecoveredOn(a.Reason); recovered && names.Valid("node", name) == nil {
		return name
	}
	return ""
}

// Check says why the credential does not count now: Denied.
func (a *Admin) Check(now time.Time) error {
	switch {
	case !a.RevokedAt.IsZero():
		return fault.New(fault.Denied, "administrator %s: credential %s revoked at %s", a.Name,
			a.ID, stamp(a.RevokedAt))
	case a.ExpiresAt.IsZero() || over(a.ExpiresAt, now):
		return fault.New(fault.Denied, "administrator %s: credential %s expired at %s", a.Name,
			a.ID, stamp(a.ExpiresAt))
	}
	return nil
}

// MayRestore says why the administrator cannot begin a restore now: Denied.
func (a *Admin) MayRestore(now time.Time) error {
	if err := a.Check(now); err != nil {
		return err
	}
	return a.Role.Require(Owner, "administrator "+a.Name, "restore")
}

// RenewAdmin prolongs a credential that still counts to 90 days from now.
func RenewAdmin(a Admin, now time.Time) (Admin, error) {
	if err := a.Check(now); err != nil {
		return a, err
	}
	a.ExpiresAt = now.Add(AdminLife)
	return a, nil
}

// RevokeAdmin revokes a credential, for good.
func RevokeAdmin(a Admin, reason string, now time.Time) (Admin, error) {
	if !a.RevokedAt.IsZero() {
		return a, nil
	}
	if err := validText("reason", reason, MaxReason); err != nil {
		return a, err
	}
	if a.RecoveredOn() != "" { // a revocation must not hide it
		reason = strings.TrimSuffix(a.Reason+"; "+reason, "; ")
		reason = strings.ToValidUTF8(reason[:min(len(reason), MaxReason)], "")
	}
	a.RevokedAt, a.Reason = now, reason
	return a, nil
}
