package restore

import (
	"context"

	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/keyring/seal"
	"github.com/iapmesh/iapmesh/node/control/secrets"
	"github.com/iapmesh/iapmesh/node/control/txn"
	"github.com/iapmesh/iapmesh/node/state"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// restoreSecrets writes one commit of the proxies' secrets that are missing now, such as an identity
// provider's client secret. It replaces none, because a secret that was changed since was changed for a
// reason. The CA, the gossip key and the hand-off key stay as they are now.
func (s *Service) restoreSecrets(
	ctx context.Context, r *restoring, _ *keyring.Restoration,
) (more bool, err error) {
	if v, err := s.View(); err != nil || len(r.missingSecrets(v)) == 0 {
		return false, err
	}
	const group = keyring.GroupProxies
	_, err = s.Secrets.UpdateWithKey(ctx, "restore secrets", group, func(t *txn.Tx, key seal.GroupKey) error {
		missing, saved := r.missingSecrets(t.View), r.snapshot.Keyring.Groups[group]
		if more = false; len(missing) == 0 {
			return nil
		}
		if saved == nil {
			return fault.New(fault.Invalid, "the snapshot has no recipient group %s", group)
		}
		old, err := openGroup(r.Groups, r.opening, saved.Name, saved.Version)
		if err != nil {
			return err
		}
		t.Enables = secrets.NewFeatures(t.View, missing...)
		for _, secret := range missing {
			if more = !t.HasRoom(1, len(secret.Ciphertext)); more {
				break
			}
			if have, err := t.Get(state.SecretPath(saved.Name, secret.Name)); err != nil {
				return err
			} else if have != nil {
				continue
			}
			resealed, err := seal.Reseal(old.WithEarlierKeys(*saved), key, *secret, t.Now)
			if err != nil {
				return err
			}
			t.Put(state.PutSecret(&resealed))
		}
		more = more && t.Writes() > 0 // else the records are there, and the view cannot read them
		return nil
	})
	return more, err
}

// missingSecrets lists the secrets of administrators that the snapshot has and a view lacks.
func (r *restoring) missingSecrets(v *state.View) []*keyring.Secret {
	var missing []*keyring.Secret
	for path, secret := range r.snapshot.Keyring.Secrets {
		if secret.RecipientGroup == keyring.GroupProxies && keyring.IsUserSecret(secret.Name) &&
			v.Keyring.Secrets[path] == nil {
			missing = append(missing, secret)
		}
	}
	return missing
}

// openGroup opens the key of a recipient group, which a snapshot holds for its opening key.
func openGroup(
	groups []*iapmeshv1.RecipientGroupWrap, opening seal.SealingKey, name string, version uint32,
) (seal.GroupKey, error) {
	for _, w := range groups {
		if w.GetName() == name && w.GetVersion() == version {
			return seal.OpenFromSnapshot(opening, name, version, w.GetWrapped())
		}
	}
	return seal.GroupKey{}, fault.New(fault.Invalid, "the snapshot does not open recipient group %s, version %d",
		name, version)
}
