package secrets

import (
	"context"

	"github.com/iapmesh/iapmesh/audit/action"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/keyring/seal"
	"github.com/iapmesh/iapmesh/node/control/txn"
	"github.com/iapmesh/iapmesh/node/signin/saml"
	"github.com/iapmesh/iapmesh/node/state"
)

// MakeSAMLKey creates the mesh's SAML key once a SAML identity provider is configured. The key is never
// rotated on a schedule, because an administrator has to upload the new certificate to each provider.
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
			// Check the store, because the view omits records that it cannot decode.
			path := state.SecretPath(keyring.GroupProxies, keyring.SecretSAML)
			if have, err := t.Get(path); err != nil || have != nil {
				return err
			}
			return Put(t, key, keyring.SecretSAML, text)
		})
	return err
}
