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

// Keys opens the keys of recipient groups.
type Keys struct {
	// Old opens a group as 0.1 wrote it, and New one as later releases do.
	Old, New func(*keyring.RecipientGroup) (seal.GroupKey, error)

	// reader is the node whose own view is made: it cannot open the groups of others, and makes no secret.
	// Empty: the result is stored.
	reader string
}

// KeysOf are those of a control node.
func KeysOf(m seal.Member) Keys {
	return Keys{New: m.RecipientGroup, Old: func(g *keyring.RecipientGroup) (seal.GroupKey, error) {
		return seal.OpenFormat1Group(*g, m.Node, m.Key)
	}}
}

// groups moves each recipient group to its new place.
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

// group keeps the group's key, so that its secrets stay as they are. If the group exists already, an
// earlier attempt has written it, or 0.2 has run on this state and made another key. Then that key stays.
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
		err = c.wrapAgain(*old, key)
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
	value := derive.Random(32) // later releases make it with the group
	secret, err := seal.NewSecret(key, keyring.SecretSignIns, value, old.RotatedAt)
	c.put(state.PutSecret(&secret))
	return err
}

// wrapAgain encrypts the key for each member in today's context. A member that is not trusted keeps what it
// had: the leader finds it among the members, and rotates the key.
func (c *conversion) wrapAgain(g keyring.RecipientGroup, key seal.GroupKey) (err error) {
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

// secrets proves that key opens each secret of its group, and encrypts those again that only oldKey opens.
func (c *conversion) secrets(oldKey, key seal.GroupKey) error {
	for _, s := range c.before.Secrets {
		if s.RecipientGroup != key.RecipientGroup() {
			continue
		}
		if _, err := seal.OpenSecret(key, *s); err == nil {
			continue
		}
		again, err := seal.Reseal(oldKey, key, *s, s.At)
		if err != nil {
			return err
		}
		c.put(state.PutSecret(&again))
	}
	return nil
}
