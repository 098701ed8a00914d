package keyring

import (
	"crypto/ed25519"
	"slices"
	"time"

	"github.com/iapmesh/iapmesh/internal/revision"
)

// SSHOverlap is how long a new SSH CA is published before it starts signing. SSH servers must pick it up
// during this time.
const SSHOverlap = 24 * time.Hour

// SecretSSHHost is the name of the secret that holds the seed of the Ed25519 host key that all proxies
// present to SSH clients. It is stored in the proxies recipient group, with a copy in each group that has an
// SSH CA. It never changes.
const SecretSSHHost = "ssh-host"

// AnnounceSSHKey returns the record for the next SSH CA of a region and route selector. The CA is active
// immediately if there is no active CA to replace.
func AnnounceSSHKey(
	region, selector string, pub ed25519.PublicKey, keys map[string]*SigningKey, now time.Time,
) (SigningKey, error) {
	if _, err := RegionGroup(region, selector); err != nil {
		return SigningKey{}, err
	}
	if err := validPublicKey("SSH CA", pub); err != nil {
		return SigningKey{}, err
	}
	return announce(SigningKey{
		Kind: SigningSSH, Region: region, RouteSelector: selector, PublicKey: slices.Clone(pub),
	}, keys, now)
}

// KnowsSSHCA reports whether k is an SSH CA whose private key the node could have read. It returns false for
// a revoked node, because those CAs were revoked along with the node.
func (n *Node) KnowsSSHCA(k *SigningKey) bool {
	member := n.HasRole(RoleControl) ||
		n.HasRole(RoleProxy) && n.Region == k.Region && n.RouteSelector == k.RouteSelector
	return k.Kind == SigningSSH && member && n.State != NodeRevoked &&
		(n.Trusted() || !k.AnnouncedAt.After(n.StateSince) ||
			revision.MayFollow(n.StateRevision, k.CreatedRevision))
}
