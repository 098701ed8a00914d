package control

import (
	"context"
	"slices"

	"github.com/iapmesh/iapmesh/internal/action"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node/control/txn"
	"github.com/iapmesh/iapmesh/node/state"
)

// settleNameIDDefaults completes an upgrade from 0.2 once the last 0.2 node is gone. The SAML providers that
// exist at that point permanently keep 0.2's default NameID format, and providers added later use the default
// of a new mesh.
func (c *Controller) settleNameIDDefaults(ctx context.Context, v *state.View) error {
	due := func(v *state.View) bool {
		runsV02 := func(n *keyring.Node) bool { return len(n.Features) == 0 }
		return v.NameIDDefaults(c.Clock.Confirmed()).Upgrading && v.Problem == nil &&
			!slices.ContainsFunc(v.Keyring.TrustedNodes(), runsV02)
	}

	if !due(v) {
		return nil
	}

	_, err := c.Act(ctx, "record how SAML providers are asked", func(t *txn.Tx) error {
		t.Upkeep(action.OfUpgrade)
		if _, err := t.Manifest(); err != nil || !due(t.View) {
			return err
		}

		defaults := t.View.NameIDDefaults(t.Now)
		defaults.Upgrading = false
		for name, p := range t.View.Config.Providers {
			if p.UsesSAML() {
				defaults.Unspecified = append(defaults.Unspecified, name)
			}
		}
		slices.Sort(defaults.Unspecified)
		t.Put(state.PutNameIDDefaults(defaults))
		return nil
	})
	return err
}
