package secrets

import (
	"context"
	"crypto/ecdsa"
	"crypto/elliptic"
	"crypto/x509"
	"time"

	"github.com/iapmesh/iapmesh/internal/action"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/keyring/seal"
	"github.com/iapmesh/iapmesh/node/control/txn"
	"github.com/iapmesh/iapmesh/node/state"
)

// dropAssertionKey revokes an assertion key or an SSH CA, if it still verifies, and deletes its private half.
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

// renewAssertionKey asks for a successor if the secret is an active assertion key's private half.
func renewAssertionKey(t *txn.Tx, kid string) error {
	if k := t.View.Keyring.SigningKeys[kid]; k == nil || k.Kind != keyring.SigningAssertion ||
		k.State != keyring.SigningActive {
		return nil
	}
	fresh, err := t.SigningKey(kid)
	if err != nil {
		return err
	}
	asked, err := keyring.RequestRotation(*fresh)
	if err != nil {
		return err
	}
	t.Put(state.PutSigningKey(&asked))
	return nil
}

// announceAssertion makes an assertion key for the proxies of a region and route selector, and encrypts it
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

// RotateAssertionKeys makes the next assertion key where the active one is old, is to be replaced, or is
// missing.
func (s *Service) RotateAssertionKeys(ctx context.Context, v *state.View) error {
	for name := range slotsInUse(v) {
		region, selector := keyring.RegionOfGroup(name)
		if v.Keyring.Groups[name] == nil || !s.slotWantsKey(v, region, selector) {
			continue
		}
		_, err := s.Act(ctx, "announce assertion key for "+region, func(t *txn.Tx) error {
			t.Upkeep(action.OfKeys)
			if !s.slotWantsKey(t.View, region, selector) {
				return nil
			}
			key, err := s.GroupKey(t, name)
			if err != nil {
				return err
			}
			return s.announceAssertion(t, key, region, selector, t.View.Keyring.SigningKeys)
		})
		if err != nil {
			return err
		}
		s.Logger.Info("assertion key announced", "key_region", region, "selector", selector)
	}
	return nil
}

// slotsInUse lists the recipient groups that have a proxy. The others need no new keys.
func slotsInUse(v *state.View) map[string]bool {
	slots := map[string]bool{}
	for _, n := range v.Keyring.Nodes {
		if n.Trusted() && n.HasRole(keyring.RoleProxy) {
			slots[keyring.AssertionGroup(n.Region, n.RouteSelector)] = true
		}
	}
	return slots
}

func (s *Service) slotWantsKey(v *state.View, region, selector string) bool {
	period := 24 * time.Hour
	if v.Config.Settings != nil {
		period = time.Duration(v.Config.Settings.AssertionKeyRotation)
	}
	wants := true
	for _, k := range v.Keyring.SigningKeys {
		if k.Kind != keyring.SigningAssertion || k.Region != region || k.RouteSelector != selector {
			continue
		}
		switch k.State {
		case keyring.SigningAnnounced:
			return false
		case keyring.SigningActive:
			wants = k.RotateRequested || s.Clock.Confirmed().Sub(k.ActiveAt) >= period
		}
	}
	return wants
}
