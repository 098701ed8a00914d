package state

import (
	"encoding/hex"
	"fmt"

	"github.com/iapmesh/iapmesh/internal/revision"
	"github.com/iapmesh/iapmesh/keyring"
)

// The prefixes of the replicated state, one for each kind of record.
const (
	PrefixKey            = "provisioning-key/"
	PrefixNode           = "node/"
	PrefixFormer         = "former-node/"
	PrefixAdmin          = "admin/"
	PrefixAdminSession   = "admin-session/"
	PrefixSigningKey     = "signing-key/"
	PrefixAuthority      = "ca/"
	PrefixRevocation     = "revocation/"
	PrefixLifted         = "lifted/"
	PrefixRecipientGroup = "recipient-group/"
	PrefixSecret         = "secret/"
	PrefixBlob           = "blob/"
	PrefixPastManifest   = "past-manifest/"
	PrefixAuditLoss      = "audit-loss/"
	PrefixAuditPending   = "audit-pending/"
	PrefixReceipt        = "receipt/"
	PrefixOperation      = "operation/"
	PrefixActivity       = "activity/"
	PrefixAccessRequest  = "access-request/"
	PrefixWebhookMessage = "webhook-message/"
	PrefixWebhookFailure = "webhook-failure/"
	PrefixDeviceCRL      = "device-crl/"
	PrefixSignInCutoff   = "sign-in-cutoff/"
	PathManifest         = "manifest"
	PathMesh             = "meta/mesh"
	PathFormat           = "meta/format"
	PathGossipRing       = "meta/gossip-ring"
	PathLostCommits      = "meta/lost-commits"
	PathLogReach         = "meta/log-reach"
	PathNameIDDefaults   = "meta/name-id-defaults"
)

// KeyPath returns the store key of a provisioning key.
func KeyPath(id string) string { return PrefixKey + id }

// NodePath returns the store key of a node.
func NodePath(id string) string { return PrefixNode + id }

// AdminPath returns the store key of an administrator.
func AdminPath(id string) string { return PrefixAdmin + id }

// SigningKeyPath returns the store key of a signing key.
func SigningKeyPath(kid string) string { return PrefixSigningKey + kid }

// AuthorityPath returns the store key of a CA.
func AuthorityPath(serial string) string { return PrefixAuthority + serial }

// RevocationPath returns the store key of a revocation.
func RevocationPath(kind keyring.RevocationKind, value string) string {
	return PrefixRevocation + string(kind) + "/" + value
}

// LiftedPath returns the store key that records that a revocation was lifted.
func LiftedPath(kind keyring.RevocationKind, value string) string {
	return PrefixLifted + keyring.LiftedKey(kind, value)
}

// RecipientGroupPath returns the store key of a recipient group.
func RecipientGroupPath(name string) string { return PrefixRecipientGroup + name }

// SecretPath returns the store key of a secret.
func SecretPath(group, name string) string { return PrefixSecret + group + "/" + name }

// BlobPath returns the store key of the resource with the given hash.
func BlobPath(hash [32]byte) string { return PrefixBlob + hex.EncodeToString(hash[:]) }

// PastManifestPath returns the store key of a replaced manifest, given the revision at which it was written.
// The keys sort from oldest to newest.
func PastManifestPath(written revision.Revision) string {
	return fmt.Sprintf("%s%020d.%020d", PrefixPastManifest, written.Epoch, written.Index)
}
