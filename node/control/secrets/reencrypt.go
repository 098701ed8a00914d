package secrets

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"

	"github.com/iapmesh/iapmesh/internal/action"
	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/keyring/seal"
	"github.com/iapmesh/iapmesh/node/control/txn"
	"github.com/iapmesh/iapmesh/node/state"
)

// canWait reports whether a secret may stay under an earlier key when its recipient group gets a new one.
// The mesh's own keys may not: they are few, and some of them are replaced in that commit.
func canWait(s *keyring.Secret) bool {
	return keyring.IsUserSecret(s.Name) || isACME(s)
}

// waiting lists the secrets of a recipient group that are not yet encrypted with its present key.
func waiting(v *state.View, a *keyring.RecipientGroup) []*keyring.Secret {
	var out []*keyring.Secret
	for _, s := range v.Keyring.Secrets {
		if s.Version != a.Version && s.RecipientGroup == a.Name {
			out = append(out, s)
		}
	}
	return out
}

// Reencrypt continues what a rotation of a recipient group's key has left, with one commit for each group,
// so that the leader's other tasks do not wait. The state says what is left: any leader can continue.
func (s *Service) Reencrypt(ctx context.Context, v *state.View) error {
	var errs []error
	for name, a := range v.Keyring.Groups {
		// There are secrets without their earlier key if a leader of 0.2 has erased it. It has no region's secrets.
		region, _ := keyring.RegionOfGroup(name)
		if len(a.EarlierKeys) == 0 && (region != "" || len(waiting(v, a)) == 0) {
			continue
		}
		var unreadable error
		_, err := s.Act(ctx, "encrypt the secrets of recipient group "+name+" again", func(t *txn.Tx) error {
			t.Upkeep(action.OfKeys)
			a, err := t.Group(name)
			if err != nil {
				return err
			}
			key, err := s.Member.RecipientGroup(a)
			if err != nil {
				return err
			}
			b, earlier := batch{t: t, group: a, key: key}, len(a.EarlierKeys)
			err = b.fill(waiting(t.View, a))
			if unreadable = b.unreadable; len(a.EarlierKeys) != earlier {
				t.Put(state.PutRecipientGroup(a))
			}
			return err
		})
		errs = append(errs, err, unreadable)
	}
	return errors.Join(errs...)
}

// batch is the secrets that one commit encrypts with the present key of their recipient group.
type batch struct {
	t          *txn.Tx
	group      *keyring.RecipientGroup
	key        seal.GroupKey
	unreadable error // of the first secret that cannot be decrypted. It holds back no other
}

// fill adds as many of the secrets as the commit takes. It removes the earlier keys that none of the others
// needs from b.group, which the caller then writes.
func (b *batch) fill(secrets []*keyring.Secret) error {
	// Administrators' secrets come first, because a node of 0.2 cannot read an earlier key. Where there can be
	// such a node, they all fit one commit. It keeps serving certificates from memory.
	rank := map[bool]int{true: 1}
	slices.SortFunc(secrets, func(x, y *keyring.Secret) int {
		return cmp.Or(rank[isACME(x)]-rank[isACME(y)], cmp.Compare(x.Version, y.Version),
			cmp.Compare(x.Name, y.Name))
	})
	needed, full := map[uint32]bool{}, false
	for _, secret := range secrets {
		if full = full || !b.t.HasRoom(2, len(secret.Ciphertext)); full { // 2: with the notes on a certificate
			needed[secret.Version] = true
			continue
		}
		if _, err := seal.OpenSecret(b.key, *secret); err != nil && !isACME(secret) {
			b.unreadable = cmp.Or(b.unreadable, fmt.Errorf("%w: set it again, or delete it", err))
			needed[secret.Version] = true
			continue
		}
		if err := b.add(secret.Name); err != nil {
			return err
		}
	}
	b.group.EarlierKeys = slices.DeleteFunc(slices.Clone(b.group.EarlierKeys),
		func(e keyring.EarlierKey) bool { return !needed[e.Version] })
	return nil
}

func (b *batch) add(name string) error {
	secret, err := b.t.Secret(b.group.Name, name)
	if fault.Is(err, fault.NotFound) {
		return nil
	}
	if err != nil {
		return err
	}
	resealed, err := seal.Reseal(b.key, b.key, *secret, b.t.Now)
	switch {
	case err == nil:
		b.t.Put(state.PutSecret(&resealed))
	case isACME(secret): // certmagic makes a missing file anew, but not one that it cannot read
		b.t.Delete(state.SecretPath(b.group.Name, name))
	default:
		return err
	}
	if slices.ContainsFunc(b.group.EarlierKeys,
		func(e keyring.EarlierKey) bool { return e.Version == secret.Version && e.Exposed }) {
		return replaceCertificate(b.t, secret)
	}
	return nil
}
