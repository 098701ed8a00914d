package state

import (
	"github.com/iapmesh/iapmesh/keyring"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// table maps between a domain's string constants and protobuf enum values. An unknown enum value maps to the
// empty string, which no lifecycle accepts, so an unknown state fails closed.
type table[D ~string, P ~int32] map[D]P

func (t table[D, P]) proto(d D) P { return t[d] }

func (t table[D, P]) domain(p P) D {
	for d, have := range t {
		if have == p {
			return d
		}
	}
	return ""
}

var (
	roles = table[keyring.Role, iapmeshv1.Role]{
		keyring.RoleControl: iapmeshv1.Role_ROLE_CONTROL, keyring.RoleProxy: iapmeshv1.Role_ROLE_PROXY,
		keyring.RoleAggregator: iapmeshv1.Role_ROLE_AGGREGATOR,
	}
	keyStates = table[keyring.KeyState, iapmeshv1.KeyState]{
		keyring.KeyPending:   iapmeshv1.KeyState_KEY_STATE_PENDING,
		keyring.KeyActive:    iapmeshv1.KeyState_KEY_STATE_ACTIVE,
		keyring.KeySuspended: iapmeshv1.KeyState_KEY_STATE_SUSPENDED,
		keyring.KeyExhausted: iapmeshv1.KeyState_KEY_STATE_EXHAUSTED,
		keyring.KeyExpired:   iapmeshv1.KeyState_KEY_STATE_EXPIRED,
		keyring.KeyRetiring:  iapmeshv1.KeyState_KEY_STATE_RETIRING,
		keyring.KeyRetired:   iapmeshv1.KeyState_KEY_STATE_RETIRED,
		keyring.KeyRevoked:   iapmeshv1.KeyState_KEY_STATE_REVOKED,
	}
	cascades = table[keyring.Cascade, iapmeshv1.Cascade]{
		keyring.CascadeKeep:       iapmeshv1.Cascade_CASCADE_KEEP,
		keyring.CascadeQuarantine: iapmeshv1.Cascade_CASCADE_QUARANTINE,
		keyring.CascadeKill:       iapmeshv1.Cascade_CASCADE_KILL,
	}
	nodeStates = table[keyring.NodeState, iapmeshv1.NodeState]{
		keyring.NodeEnrolled:    iapmeshv1.NodeState_NODE_STATE_ENROLLED,
		keyring.NodeActive:      iapmeshv1.NodeState_NODE_STATE_ACTIVE,
		keyring.NodeExpired:     iapmeshv1.NodeState_NODE_STATE_EXPIRED,
		keyring.NodeLeft:        iapmeshv1.NodeState_NODE_STATE_LEFT,
		keyring.NodeQuarantined: iapmeshv1.NodeState_NODE_STATE_QUARANTINED,
		keyring.NodeRevoked:     iapmeshv1.NodeState_NODE_STATE_REVOKED,
	}
	signingKinds = table[keyring.SigningKind, iapmeshv1.SigningKeyKind]{
		keyring.SigningSession:   iapmeshv1.SigningKeyKind_SIGNING_KEY_KIND_SESSION,
		keyring.SigningAssertion: iapmeshv1.SigningKeyKind_SIGNING_KEY_KIND_ASSERTION,
		keyring.SigningSSH:       iapmeshv1.SigningKeyKind_SIGNING_KEY_KIND_SSH,
	}
	signingStates = table[keyring.SigningState, iapmeshv1.SigningKeyState]{
		keyring.SigningAnnounced:  iapmeshv1.SigningKeyState_SIGNING_KEY_STATE_ANNOUNCED,
		keyring.SigningActive:     iapmeshv1.SigningKeyState_SIGNING_KEY_STATE_ACTIVE,
		keyring.SigningVerifyOnly: iapmeshv1.SigningKeyState_SIGNING_KEY_STATE_VERIFY_ONLY,
		keyring.SigningRetired:    iapmeshv1.SigningKeyState_SIGNING_KEY_STATE_RETIRED,
		keyring.SigningDestroyed:  iapmeshv1.SigningKeyState_SIGNING_KEY_STATE_DESTROYED,
		keyring.SigningRevoked:    iapmeshv1.SigningKeyState_SIGNING_KEY_STATE_REVOKED,
	}
	authorityStates = table[keyring.AuthorityState, iapmeshv1.AuthorityState]{
		keyring.AuthorityPrepared: iapmeshv1.AuthorityState_AUTHORITY_STATE_PREPARED,
		keyring.AuthorityActive:   iapmeshv1.AuthorityState_AUTHORITY_STATE_ACTIVE,
		keyring.AuthorityRetired:  iapmeshv1.AuthorityState_AUTHORITY_STATE_RETIRED,
	}
	adminRoles = table[keyring.AdminRole, iapmeshv1.AdminRole]{
		keyring.Viewer:   iapmeshv1.AdminRole_ADMIN_ROLE_VIEWER,
		keyring.Operator: iapmeshv1.AdminRole_ADMIN_ROLE_OPERATOR,
		keyring.Owner:    iapmeshv1.AdminRole_ADMIN_ROLE_OWNER,
		keyring.Editor:   iapmeshv1.AdminRole_ADMIN_ROLE_EDITOR,
	}
	revocationKinds = table[keyring.RevocationKind, iapmeshv1.RevocationKind]{
		keyring.RevokeSession: iapmeshv1.RevocationKind_REVOCATION_KIND_SESSION,
		keyring.RevokeSubject: iapmeshv1.RevocationKind_REVOCATION_KIND_SUBJECT,
		keyring.RevokeDevice:  iapmeshv1.RevocationKind_REVOCATION_KIND_DEVICE,
	}
)

// RolesProto converts roles to their protobuf form.
func RolesProto(rs []keyring.Role) []iapmeshv1.Role {
	out := make([]iapmeshv1.Role, 0, len(rs))
	for _, r := range rs {
		out = append(out, roles.proto(r))
	}
	return out
}

// RolesOf is the inverse of RolesProto. It omits unknown roles.
func RolesOf(ps []iapmeshv1.Role) []keyring.Role {
	out := make([]keyring.Role, 0, len(ps))
	for _, p := range ps {
		if r := roles.domain(p); r != "" {
			out = append(out, r)
		}
	}
	return out
}

// CascadeOf converts a cascade from its protobuf form. It returns "" if p is unspecified.
func CascadeOf(p iapmeshv1.Cascade) keyring.Cascade { return cascades.domain(p) }

// NodeStateOf converts a node state from its protobuf form.
func NodeStateOf(p iapmeshv1.NodeState) keyring.NodeState { return nodeStates.domain(p) }

// SigningKindOf converts a signing key kind from its protobuf form.
func SigningKindOf(p iapmeshv1.SigningKeyKind) keyring.SigningKind { return signingKinds.domain(p) }

// RevocationKindOf converts a revocation kind from its protobuf form.
func RevocationKindOf(p iapmeshv1.RevocationKind) keyring.RevocationKind {
	return revocationKinds.domain(p)
}

// AdminRoleOf converts an administrator's role from its protobuf form. An unspecified role means owner,
// because all administrators were owners before roles existed.
func AdminRoleOf(p iapmeshv1.AdminRole) keyring.AdminRole {
	if p == iapmeshv1.AdminRole_ADMIN_ROLE_UNSPECIFIED {
		return keyring.Owner
	}
	return adminRoles.domain(p)
}
