package secrets

import (
	"fmt"
	"maps"

	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/keyring/seal"
	"github.com/iapmesh/iapmesh/node/control/txn"
	"github.com/iapmesh/iapmesh/node/state"
)

// keySwitch is the commit that gives a recipient group its next key.
type keySwitch struct {
	from, to *keyring.RecipientGroup
	old, key seal.GroupKey
	exposure
	signingKeys map[string]*keyring.SigningKey // as they are after the commit
}

// switchKey writes the group's record. What former members could read is replaced where the leader makes it
// itself: an assertion key gets a successor, the hand-off secret a new value, the rotation of the gossip key
// begins, and after a revocation certificates for users are obtained anew. All other secrets are encrypted
// again: as many as fit in this commit, and the rest by Reencrypt.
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
		if canWait(secret) {
			rest = append(rest, secret)
		} else if err := s.switchOwnSecret(t, &k, secret.Name); err != nil {
			return fmt.Errorf("recipient group %s: secret %s: %w", next.Name, secret.Name, err)
		}
	}
	if region != "" && k.worst == revoked {
		// No other key of these proxies is active, so the new one signs at once.
		if err := s.announceAssertion(t, k.key, region, selector, k.signingKeys); err != nil {
			return err
		}
	}
	t.Put(state.PutRecipientGroup(&next)) // it takes room in the commit
	b := batch{t: t, group: &next, key: k.key.WithEarlierKeys(next)}
	if err := b.fill(rest); err != nil {
		return err
	}
	t.Put(state.PutRecipientGroup(&next))
	return nil
}

// switchOwnSecret replaces one of the leader's own secrets, or encrypts it again.
func (s *Service) switchOwnSecret(t *txn.Tx, k *keySwitch, name string) error {
	group := k.from.Name
	switch name {
	case gracedSecret(group):
		return s.switchGracedSecret(t, k)
	case earlierSecrets(group): // it goes with that secret
		return nil
	}
	secret, err := t.Secret(group, name)
	if err != nil {
		return err
	}
	if group == keyring.GroupGossip && name == keyring.SecretGossipRing && !k.none() {
		return s.beginRing(t, k.old, k.key)
	}
	// The node has this key. An SSH CA stays unless it was revoked: servers cannot get a new file whenever a
	// proxy leaves (docs/decisions/0062). An assertion key that has signed nothing yet does not begin to, unless
	// the node left in order.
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
