package keyring

import (
	"crypto/ed25519"
	"slices"
	"time"

	"github.com/iapmesh/iapmesh/internal/revision"
)

// SSHOverlap is how long the next SSH CA is published before it signs: servers must get it meanwhile.
const SSHOverlap = 24 * time.Hour

// SecretSSHHost names the seed of the Ed25519 key that all proxies show to SSH clients. It lies in recipient
// group proxies, and a copy in each group that has an SSH CA. It never changes.
const SecretSSHHost = "ssh-host"

// AnnounceSSHKey makes the record of the next SSH CA for a region and selector. It signs at once if its slot
// has no active key.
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

// KnowsSSHCA reports whether a signing key is an SSH CA that the node can have read. It is false for a
// revoked node, whose CAs are revoked with it.
func (n *Node) KnowsSSHCA(k *SigningKey) bool {
	member := n.HasRole(RoleControl) ||
		n.HasRole(RoleProxy) && n.Region == k.Region && n.RouteSelector == k.RouteSelector
	return k.Kind == SigningSSH && member && n.State != NodeRevoked &&
		(n.Trusted() || !k.AnnouncedAt.After(n.StateSince) ||
			revision.MayFollow(n.StateRevision, k.CreatedRevision))
}
