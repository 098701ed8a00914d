package secrets

import (
	"context"

	"github.com/iapmesh/iapmesh/internal/action"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/keyring/seal"
	"github.com/iapmesh/iapmesh/node/control/txn"
	"github.com/iapmesh/iapmesh/node/saml"
	"github.com/iapmesh/iapmesh/node/state"
)

// MakeSAMLKey makes the mesh's key for SAML once there is a SAML identity provider. No schedule replaces it,
// because an administrator has to give a new certificate to each provider.
func (s *Service) MakeSAMLKey(ctx context.Context, v *state.View) error {
	needed := false
	for _, p := range v.Config.Providers {
		needed = needed || p.UsesSAML()
	}
	const at = keyring.GroupProxies + "/" + keyring.SecretSAML
	if !needed || v.Keyring.Secrets[at] != nil || v.Keyring.Groups[keyring.GroupProxies] == nil {
		return nil
	}
	text, err := saml.NewKey(s.Clock.Confirmed())
	if err != nil {
		return err
	}
	_, err = s.ActWithKey(ctx, "make the SAML key", keyring.GroupProxies,
		func(t *txn.Tx, key seal.GroupKey) error {
			t.Upkeep(action.OfKeys)
			// The view leaves out a record that it cannot read.
			path := state.SecretPath(keyring.GroupProxies, keyring.SecretSAML)
			if have, err := t.Get(path); err != nil || have != nil {
				return err
			}
			return Put(t, key, keyring.SecretSAML, text)
		})
	return err
}
