package secrets

import (
	"context"
	"fmt"
	"io"
	"slices"
	"time"

	"github.com/iapmesh/iapmesh/internal/action"
	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/internal/feature"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/keyring/seal"
	"github.com/iapmesh/iapmesh/node/control/txn"
	"github.com/iapmesh/iapmesh/node/internal/grace"
	"github.com/iapmesh/iapmesh/node/state"
)

// gracedSecret names the secret of a recipient group with which its proxies encrypt what clients keep. Only
// the proxies' group and those of private regions have one.
func gracedSecret(group string) string {
	if group == keyring.GroupProxies {
		return keyring.SecretHandoff
	}
	return keyring.SecretAffinity
}

// earlierSecrets names the list of that secret's earlier values.
func earlierSecrets(group string) string { return grace.ListName(gracedSecret(group)) }

// switchGracedSecret gives that secret a new value if a former member knows it. After departures in order,
// the old value stays in the list.
func (s *Service) switchGracedSecret(t *txn.Tx, k *keySwitch) error {
	group, name := k.from.Name, gracedSecret(k.from.Name)
	if k.urgent() {
		if err := deleteSecret(t, group, earlierSecrets(group)); err != nil {
			return err
		}
		return s.makeSecret(t, k.key, name, grace.SecretSize)
	}
	present, list, err := s.readGraces(t, k.old)
	if err != nil {
		return err
	}
	if k.worst == leftInOrder {
		until := t.Now
		if t.Require([]string{feature.DepartureGrace}) == nil { // else some proxies decrypt only with the new one
			until = until.Add(grace.Overlap)
		}
		list.Written = t.Now
		list.Earlier = slices.Insert(list.Earlier, 0, grace.Earlier{Secret: present, Until: until})
		present = make([]byte, grace.SecretSize)
		if _, err := io.ReadFull(s.Random, present); err != nil {
			return fmt.Errorf("generate a new value: %w", err)
		}
	}
	if err := Put(t, k.key, name, present); err != nil {
		return err
	}
	if len(list.Earlier) == 0 {
		return deleteSecret(t, group, earlierSecrets(group))
	}
	return Put(t, k.key, earlierSecrets(group), list.Encode(present))
}

// readGraces returns the present value of a group's secret, and the earlier ones whose grace still runs.
func (s *Service) readGraces(t *txn.Tx, key seal.GroupKey) (present []byte, list grace.List, err error) {
	group := key.RecipientGroup()
	secret, err := t.Secret(group, gracedSecret(group))
	if err != nil {
		return nil, list, err
	}
	if present, err = seal.OpenSecret(key, *secret); err != nil {
		return nil, list, err
	}
	secret, err = t.Secret(group, earlierSecrets(group))
	if fault.Is(err, fault.NotFound) {
		return present, list, nil
	} else if err != nil {
		return nil, list, err
	}
	encoded, _ := seal.OpenSecret(key, *secret) // then there is no grace
	list = grace.Decode(encoded, present)
	if distrustedSinceRotation(t.View.Keyring, group) || list.Ended(t.View.Keyring, group) {
		return present, grace.List{}, nil
	}
	list.Earlier = slices.DeleteFunc(list.Earlier,
		func(e grace.Earlier) bool { return s.Clock.Confirmed().Sub(e.Until) >= time.Duration(grace.Cookie) })
	return present, list, nil
}

func deleteSecret(t *txn.Tx, group, name string) error {
	have, err := t.Get(state.SecretPath(group, name))
	if have != nil {
		t.Delete(have.Key)
	}
	return err
}

// deleteEndedGraces deletes a list of earlier secrets that no proxy uses any more.
func (s *Service) deleteEndedGraces(ctx context.Context, v *state.View, group string) error {
	ended := func(k *keyring.Snapshot) bool {
		list := k.Secrets[group+"/"+earlierSecrets(group)]
		return list != nil && (distrustedSinceRotation(k, group) || !list.At.After(k.DistrustedAt(group)) ||
			s.Clock.Confirmed().Sub(list.At) >= grace.Overlap+time.Duration(grace.Cookie))
	}
	if !ended(v.Keyring) {
		return nil
	}
	_, err := s.Act(ctx, "delete the earlier secrets of recipient group "+group, func(t *txn.Tx) error {
		t.Upkeep(action.Expiry)
		if !ended(t.View.Keyring) {
			return nil
		}
		return deleteSecret(t, group, earlierSecrets(group))
	})
	return err
}
