package restore

import (
	"context"
	"slices"

	"github.com/iapmesh/iapmesh/audit/action"
	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/keyring/seal"
	"github.com/iapmesh/iapmesh/node/control/secrets"
	"github.com/iapmesh/iapmesh/node/control/txn"
	"github.com/iapmesh/iapmesh/node/state"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// restoreSecrets restores missing administrator-provided secrets, such as an identity provider's client
// secret, with one commit per recipient group. It never overwrites a secret, because any change since the
// snapshot was deliberate. The CA, the gossip key and the hand-off key keep their current values.
func (s *Service) restoreSecrets(
	ctx context.Context, r *restoreJob, _ *keyring.Restoration,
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

func (s *Service) restoreSecretsOf(ctx context.Context, r *restoreJob, group string) (more bool, err error) {
	_, err = s.Secrets.ActWithKey(ctx, "restore secrets", group, func(t *txn.Tx, key seal.GroupKey) error {
		t.Upkeep(action.Step)
		missing, saved := r.missingSecrets(t.View), r.snapshot.Keyring.Groups[group]
		missing = slices.DeleteFunc(missing, func(s *keyring.Secret) bool { return s.RecipientGroup != group })
		more = false
		if len(missing) == 0 {
			return nil
		}

		if saved == nil {
			return fault.New(fault.Invalid, "the snapshot has no recipient group %s", group)
		}
		old, err := openGroup(r.Groups, r.opening, saved.Name, saved.Version)
		if err != nil {
			return err
		}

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

		// If nothing was written, stop: the remaining records exist, but the view cannot read them.
		more = more && t.Writes() > 0
		return nil
	})
	return more, err
}

// missingSecrets returns the administrator-provided secrets that are in the snapshot but not in v. It omits
// secrets that have since been limited to a region, so that they are not shared with all regions again.
func (r *restoreJob) missingSecrets(v *state.View) []*keyring.Secret {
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

// openGroup uses the opening key to decrypt a recipient group's key from a snapshot.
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
