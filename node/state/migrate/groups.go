package migrate

import (
	"errors"
	"fmt"

	"github.com/iapmesh/iapmesh/cluster/store"
	"github.com/iapmesh/iapmesh/internal/derive"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/keyring/seal"
	"github.com/iapmesh/iapmesh/node/state"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// Keys decrypts the keys of recipient groups.
type Keys struct {
	// Old decrypts a group key in the format of release 0.1, and New in the format of later releases.
	Old, New func(*keyring.RecipientGroup) (seal.GroupKey, error)

	// reader is set to a node's ID when converting only that node's local view. The conversion then skips
	// groups that the node cannot decrypt, and generates no secrets. It is empty if the result will be stored.
	reader string
}

// KeysOf returns the Keys of the control node m.
func KeysOf(m seal.Member) Keys {
	return Keys{New: m.RecipientGroup, Old: func(g *keyring.RecipientGroup) (seal.GroupKey, error) {
		return seal.OpenFormat1Group(*g, m.Node, m.Key)
	}}
}

// groups moves each recipient group to its new store key.
func (c *conversion) groups(keys Keys) error {
	var errs []error
	for _, e := range c.list(prefixAudience) {
		delete(c.entries, e.Key)
		if err := c.group(e, keys); err != nil {
			errs = append(errs, fmt.Errorf("%s: %w", e.Key, err))
		}
	}
	return errors.Join(errs...)
}

// group converts one recipient group. It keeps the group's key, so that the group's secrets need no
// re-encryption. If the new record already exists, its key is kept instead. This happens if an earlier
// attempt wrote the record, or if release 0.2 ran on this state and generated another key.
func (c *conversion) group(e store.Entry, keys Keys) error {
	var p iapmeshv1.RecipientGroup
	if err := decode(e, &p); err != nil {
		return err
	}

	old, existing := state.RecipientGroupOf(&p), c.before.Groups[p.Name]
	if existing == nil {
		c.put(state.PutRecipientGroup(old))
	}

	opens := func(node string) bool {
		return seal.IsMember(*old, node) && (existing == nil || seal.IsMember(*existing, node))
	}
	if keys.reader != "" && !opens(keys.reader) {
		for id := range c.before.Nodes {
			if c.before.IsControl(id) && opens(id) {
				return nil
			}
		}
		return errors.New("no control node has its key: restore a snapshot that 0.1 has saved")
	}

	oldKey, err := keys.Old(old)
	if err != nil {
		return err
	}
	key := oldKey
	if existing == nil {
		err = c.rewrap(*old, key)
	} else {
		key, err = keys.New(existing)
	}
	if err != nil {
		return err
	}

	if err := c.secrets(oldKey, key); err != nil {
		return err
	}

	if old.Name != keyring.GroupControl || keys.reader != "" ||
		c.before.Secrets[old.Name+"/"+keyring.SecretSignIns] != nil {
		return nil
	}

	value := derive.Random(32) // later releases create this secret with the group
	secret, err := seal.NewSecret(key, keyring.SecretSignIns, value, old.RotatedAt)
	c.put(state.PutSecret(&secret))
	return err
}

// rewrap encrypts the group key for each trusted member, using the current encryption context. An untrusted
// member keeps its old copy, so that the leader still sees it as a member and rotates the key.
func (c *conversion) rewrap(g keyring.RecipientGroup, key seal.GroupKey) (err error) {
	for _, w := range g.Wraps {
		if n := c.before.Nodes[w.Node]; n != nil && n.Trusted() {
			if g, err = seal.AddMember(g, key, n.ID, n.SealingPublicKey); err != nil {
				return err
			}
		}
	}
	c.put(state.PutRecipientGroup(&g))
	return nil
}

// secrets verifies that key decrypts every secret of its group, and re-encrypts the secrets that only oldKey
// decrypts.
func (c *conversion) secrets(oldKey, key seal.GroupKey) error {
	for _, s := range c.before.Secrets {
		if s.RecipientGroup != key.RecipientGroup() {
			continue
		}
		if _, err := seal.OpenSecret(key, *s); err == nil {
			continue
		}
		resealed, err := seal.Reseal(oldKey, key, *s, s.At)
		if err != nil {
			return err
		}
		c.put(state.PutSecret(&resealed))
	}
	return nil
}
