package secrets

import (
	"context"
	"crypto/ecdsa"
	"crypto/elliptic"
	"crypto/x509"
	"errors"
	"slices"
	"time"

	"github.com/iapmesh/iapmesh/audit/action"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/keyring/seal"
	"github.com/iapmesh/iapmesh/node/control/txn"
	"github.com/iapmesh/iapmesh/node/state"
)

// dropAssertionKey deletes the private key of an assertion key or SSH CA, and revokes the key if it is still
// valid for verification.
func dropAssertionKey(t *txn.Tx, k *keyring.SigningKey, secret string) (*keyring.SigningKey, error) {
	t.Delete(secret)
	if !k.Verifies() {
		return k, nil
	}
	fresh, err := t.SigningKey(k.KID)
	if err != nil {
		return nil, err
	}
	revoked, err := keyring.RevokeSigningKey(*fresh, "a node that could open it is gone", t.Now)
	if err != nil {
		return nil, err
	}
	t.Put(state.PutSigningKey(&revoked))
	return &revoked, nil
}

// renewAssertionKey requests a successor if kid names an active or announced assertion key. An announced key
// is kept and still becomes active, because dropping it on every departure could prevent any new key from
// ever signing.
func renewAssertionKey(t *txn.Tx, kid string) error {
	if k := t.View.Keyring.SigningKeys[kid]; k == nil || k.Kind != keyring.SigningAssertion ||
		k.State != keyring.SigningActive && k.State != keyring.SigningAnnounced {
		return nil
	}
	fresh, err := t.SigningKey(kid)
	if err != nil {
		return err
	}
	fresh.RotateRequested = true
	t.Put(state.PutSigningKey(fresh))
	return nil
}

// announceAssertion creates an assertion key for the proxies of a region and route selector, and encrypts it
// for their recipient group.
func (s *Service) announceAssertion(
	t *txn.Tx, key seal.GroupKey, region, selector string, keys map[string]*keyring.SigningKey,
) error {
	private, err := ecdsa.GenerateKey(elliptic.P256(), s.Random)
	if err != nil {
		return err
	}
	spki, err := x509.MarshalPKIXPublicKey(&private.PublicKey)
	if err != nil {
		return err
	}
	der, err := x509.MarshalPKCS8PrivateKey(private)
	if err != nil {
		return err
	}

	k, err := keyring.AnnounceAssertionKey(region, selector, spki, keys, t.Now)
	if err != nil {
		return err
	}
	if _, err := t.Get(state.SigningKeyPath(k.KID)); err != nil {
		return err
	}
	t.Put(state.PutSigningKey(&k))
	return Put(t, key, k.KID, der)
}

// RotateAssertionKeys announces a new assertion key wherever the active key is due for rotation, is marked
// for replacement, or is missing.
func (s *Service) RotateAssertionKeys(ctx context.Context, v *state.View) error {
	var errs []error
	for name := range v.Keyring.Groups {
		region, selector := keyring.RegionOfGroup(name)
		if region == "" || !s.slotWantsKey(v, region, selector) {
			continue
		}

		_, err := s.ActWithKey(ctx, "announce assertion key for "+region, name,
			func(t *txn.Tx, key seal.GroupKey) error {
				t.Upkeep(action.OfKeys)
				if !s.slotWantsKey(t.View, region, selector) {
					return nil
				}
				return s.announceAssertion(t, key, region, selector, t.View.Keyring.SigningKeys)
			})
		if err == nil {
			s.Logger.Info("published a new assertion signing key", "key_region", region, "selector", selector)
		}
		errs = append(errs, err) // continue with the other groups
	}
	return errors.Join(errs...)
}

// slotWantsKey reports whether a region and route selector need a new assertion key. If they have no proxies,
// a key is needed only if a successor was requested. That case matters because applications still trust the
// old key, which the last proxy to leave knows.
func (s *Service) slotWantsKey(v *state.View, region, selector string) bool {
	period := 24 * time.Hour
	if v.Config.Settings != nil {
		period = time.Duration(v.Config.Settings.AssertionKeyRotation)
	}
	due, requested := true, false
	slot := keyring.SigningKey{Kind: keyring.SigningAssertion, Region: region, RouteSelector: selector}
	for _, k := range v.Keyring.KeysInSlot(&slot) {
		switch k.State {
		case keyring.SigningAnnounced:
			return false
		case keyring.SigningActive:
			due, requested = s.Clock.Confirmed().Sub(k.ActiveAt) >= period, k.RotateRequested
		}
	}
	return requested || due && slices.ContainsFunc(v.Keyring.ProxiesIn(region),
		func(n *keyring.Node) bool { return n.RouteSelector == selector })
}
