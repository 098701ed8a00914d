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

// KeyPath is where a provisioning key lies.
func KeyPath(id string) string { return PrefixKey + id }

// NodePath is where a node lies.
func NodePath(id string) string { return PrefixNode + id }

// AdminPath is where an administrator lies.
func AdminPath(id string) string { return PrefixAdmin + id }

// SigningKeyPath is where a signing key lies.
func SigningKeyPath(kid string) string { return PrefixSigningKey + kid }

// AuthorityPath is where an authority lies.
func AuthorityPath(serial string) string { return PrefixAuthority + serial }

// RevocationPath is where a revocation lies.
func RevocationPath(kind keyring.RevocationKind, value string) string {
	return PrefixRevocation + string(kind) + "/" + value
}

// LiftedPath is where it lies that a revocation was lifted.
func LiftedPath(kind keyring.RevocationKind, value string) string {
	return PrefixLifted + keyring.LiftedKey(kind, value)
}

// RecipientGroupPath is where a recipient group lies.
func RecipientGroupPath(name string) string { return PrefixRecipientGroup + name }

// SecretPath is where a secret lies.
func SecretPath(group, name string) string { return PrefixSecret + group + "/" + name }

// BlobPath is where a resource of that hash lies.
func BlobPath(hash [32]byte) string { return PrefixBlob + hex.EncodeToString(hash[:]) }

// PastManifestPath is where the manifest that was written at a revision lies once it is replaced. The paths
// sort by age.
func PastManifestPath(written revision.Revision) string {
	return fmt.Sprintf("%s%020d.%020d", PrefixPastManifest, written.Epoch, written.Index)
}
