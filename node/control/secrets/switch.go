package secrets

import (
	"fmt"
	"maps"

	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/keyring/seal"
	"github.com/iapmesh/iapmesh/node/control/txn"
	"github.com/iapmesh/iapmesh/node/state"
)

// keySwitch holds the state of the commit that switches a recipient group to its next key.
type keySwitch struct {
	from, to *keyring.RecipientGroup
	old, key seal.GroupKey
	exposure
	signingKeys map[string]*keyring.SigningKey // the signing keys as they will be after the commit
}

// switchKey writes the group's record with the new key. It replaces the leader-generated secrets that former
// members could read: it requests a successor for the assertion key, generates a new hand-off secret, and
// starts a gossip key rotation. After a revocation, it also has the user-facing certificates reissued. All
// other secrets are re-encrypted in this commit if they fit, and by Reencrypt otherwise.
func (s *Service) switchKey(t *txn.Tx, k keySwitch) (err error) {
	if k.old, err = s.Member.RecipientGroup(k.from); err != nil {
		return err
	}
	next, err := seal.KeepEarlierKeys(*k.to, k.key, k.old)
	if err != nil {
		return err
	}
	for i := range next.EarlierKeys {
		next.EarlierKeys[i].Exposed = next.EarlierKeys[i].Exposed || k.worst == revoked || !k.revokedAt.IsZero()
	}

	stored, err := t.Secrets(next.Name)
	if err != nil {
		return err
	}
	region, selector := keyring.RegionOfGroup(next.Name)
	if region != "" && k.worst >= distrusted {
		k.signingKeys = maps.Clone(t.View.Keyring.SigningKeys)
	}

	var rest []*keyring.Secret
	for _, secret := range stored {
		if isDeferrable(secret) {
			rest = append(rest, secret)
		} else if err := s.switchOwnSecret(t, &k, secret.Name); err != nil {
			return fmt.Errorf("recipient group %s: secret %s: %w", next.Name, secret.Name, err)
		}
	}

	if region != "" && k.worst == revoked {
		// These proxies have no other active key, so the new key signs immediately.
		if err := s.announceAssertion(t, k.key, region, selector, k.signingKeys); err != nil {
			return err
		}
	}

	t.Put(state.PutRecipientGroup(&next)) // reserve space for the record before filling the commit
	b := batch{t: t, group: &next, key: k.key.WithEarlierKeys(next)}
	if err := b.fill(rest); err != nil {
		return err
	}
	t.Put(state.PutRecipientGroup(&next))
	return nil
}

// switchOwnSecret replaces or re-encrypts a secret that the leader generated.
func (s *Service) switchOwnSecret(t *txn.Tx, k *keySwitch, name string) error {
	group := k.from.Name
	switch name {
	case gracedSecret(group):
		return s.switchGracedSecret(t, k)
	case earlierSecrets(group): // handled by switchGracedSecret
		return nil
	}

	secret, err := t.Secret(group, name)
	if err != nil {
		return err
	}
	if group == keyring.GroupGossip && name == keyring.SecretGossipRing && !k.none() {
		return s.startRingRotation(t, k.old, k.key)
	}

	// The removed node knows this signing key. An SSH CA is kept unless the node was revoked, because servers
	// cannot get a new trust file whenever a proxy leaves (docs/decisions/0062). An announced assertion key is
	// dropped before it starts signing, unless the node's departure was orderly.
	signing := t.View.Keyring.SigningKeys[name]
	if signing != nil && k.signingKeys != nil && (k.worst == revoked ||
		signing.Kind == keyring.SigningAssertion && signing.State == keyring.SigningAnnounced) {
		k.signingKeys[name], err = dropAssertionKey(t, signing, state.SecretPath(group, name))
		return err
	}

	resealed, err := seal.Reseal(k.old, k.key, *secret, t.Now)
	if err != nil {
		return err
	}
	t.Put(state.PutSecret(&resealed))
	if k.worst == stays {
		return nil
	}
	return renewAssertionKey(t, name)
}
