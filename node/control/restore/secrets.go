package restore

import (
	"context"
	"slices"

	"github.com/iapmesh/iapmesh/internal/action"
	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/keyring/seal"
	"github.com/iapmesh/iapmesh/node/control/secrets"
	"github.com/iapmesh/iapmesh/node/control/txn"
	"github.com/iapmesh/iapmesh/node/state"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// restoreSecrets writes one commit for each recipient group of the administrators' secrets that are missing
// now, such as an identity provider's client secret. It replaces none, because a secret that was changed
// since was changed for a reason. The CA, the gossip key and the hand-off key stay as they are now.
func (s *Service) restoreSecrets(
	ctx context.Context, r *restoring, _ *keyring.Restoration,
) (more bool, err error) {
	v, err := s.View()
	if err != nil {
		return false, err
	}
	groups := map[string]bool{}
	for _, secret := range r.missingSecrets(v) {
		groups[secret.RecipientGroup] = true
	}
	for group := range groups {
		left, err := s.restoreSecretsOf(ctx, r, group)
		if err != nil {
			return false, err
		}
		more = more || left
	}
	return more, nil
}

func (s *Service) restoreSecretsOf(ctx context.Context, r *restoring, group string) (more bool, err error) {
	_, err = s.Secrets.ActWithKey(ctx, "restore secrets", group, func(t *txn.Tx, key seal.GroupKey) error {
		t.Upkeep(action.Step)
		missing, saved := r.missingSecrets(t.View), r.snapshot.Keyring.Groups[group]
		missing = slices.DeleteFunc(missing, func(s *keyring.Secret) bool { return s.RecipientGroup != group })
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

// missingSecrets lists the secrets of administrators that the snapshot has and a view lacks. A secret that
// was limited to a region since is not given to all regions again.
func (r *restoring) missingSecrets(v *state.View) []*keyring.Secret {
	limited := map[string]bool{}
	for _, s := range secrets.OfRegions(v.Keyring) {
		if name := keyring.UserSecret(s.Name); r.snapshot.Keyring.Secrets[s.Group+"/"+name] == nil {
			limited[keyring.GroupProxies+"/"+name] = true
		}
	}
	var missing []*keyring.Secret
	for path, secret := range r.snapshot.Keyring.Secrets {
		if keyring.IsUserSecret(secret.Name) && v.Keyring.Secrets[path] == nil && !limited[path] {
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
	return seal.GroupKey{}, fault.New(fault.Invalid, "the snapshot cannot decrypt recipient group "+
		"%s, version %d",
		name, version)
}
