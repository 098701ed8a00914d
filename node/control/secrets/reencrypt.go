package secrets

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"

	"github.com/iapmesh/iapmesh/audit/action"
	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/keyring/seal"
	"github.com/iapmesh/iapmesh/node/control/txn"
	"github.com/iapmesh/iapmesh/node/state"
)

// isDeferrable reports whether a secret may stay encrypted with an earlier key after its recipient group is
// rotated. The mesh's own keys may not: there are few of them, and some are replaced in the rotation's
// commit.
func isDeferrable(s *keyring.Secret) bool {
	return keyring.IsUserSecret(s.Name) || isACME(s)
}

// staleSecrets lists the secrets of a recipient group that are not yet encrypted with its current key.
func staleSecrets(v *state.View, a *keyring.RecipientGroup) []*keyring.Secret {
	var out []*keyring.Secret
	for _, s := range v.Keyring.Secrets {
		if s.Version != a.Version && s.RecipientGroup == a.Name {
			out = append(out, s)
		}
	}
	return out
}

// Reencrypt re-encrypts the secrets that a group key rotation left under an earlier key. It makes one commit
// per group on each call, so that it does not delay the leader's other tasks. The remaining work is derived
// from the replicated state, so any leader can continue it.
func (s *Service) Reencrypt(ctx context.Context, v *state.View) error {
	var errs []error
	for name, a := range v.Keyring.Groups {
		// A leader running release 0.2 may have erased an earlier key that secrets still use. Regional groups are
		// not affected, because that release has no regional secrets.
		region, _ := keyring.RegionOfGroup(name)
		if len(a.EarlierKeys) == 0 && (region != "" || len(staleSecrets(v, a)) == 0) {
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
			err = b.fill(staleSecrets(t.View, a))
			unreadable = b.unreadable
			if len(a.EarlierKeys) != earlier {
				t.Put(state.PutRecipientGroup(a))
			}
			return err
		})
		errs = append(errs, err, unreadable)
	}
	return errors.Join(errs...)
}

// batch re-encrypts secrets with their recipient group's current key, within one commit.
type batch struct {
	t          *txn.Tx
	group      *keyring.RecipientGroup
	key        seal.GroupKey
	unreadable error // error for the first undecryptable secret, which does not block the others
}

// fill re-encrypts as many of the secrets as fit in the commit. It then removes from b.group the earlier keys
// that no remaining secret needs. The caller must write b.group.
func (b *batch) fill(secrets []*keyring.Secret) error {
	slices.SortFunc(secrets, func(x, y *keyring.Secret) int {
		return cmp.Or(cmp.Compare(x.Version, y.Version), cmp.Compare(x.Name, y.Name))
	})

	needed, full := map[uint32]bool{}, false
	for _, secret := range secrets {
		// The count of 2 leaves room to delete a certificate's metadata.
		if full = full || !b.t.HasRoom(2, len(secret.Ciphertext)); full {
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
	case isACME(secret): // certmagic recreates a missing file, but not an unreadable file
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
