package main

import (
	"maps"

	"github.com/hashicorp/terraform-plugin-framework/diag"

	"github.com/iapmesh/iapmesh/internal/token/jointoken"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node/state"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// rule returns nil only if none of its attributes is set. So an issuer that is empty by mistake is refused,
// and yields no key that admits everybody who reads the state.
func (m *keyModel) rule() (*keyring.TokenRule, error) {
	if m.Issuer.IsNull() && m.Claims == nil && m.JWKS.IsNull() && m.IssuerCA.IsNull() {
		return nil, nil
	}
	rule := &keyring.TokenRule{Issuer: m.Issuer.ValueString(), Claims: m.Claims, Keys: m.JWKS.ValueString(),
		CA: m.IssuerCA.ValueString()}
	return rule, jointoken.CheckRule(rule)
}

// makesKey reports whether a configuration lets Terraform make the key, and keep it in the state.
func (m *keyModel) makesKey() bool {
	return !m.Issuer.IsNull() && m.KeyWO.IsNull() && m.Rotator.IsNull()
}

// warnOfReplacedKey is for a key in the state that somebody else has rotated: Terraform cannot know the new
// one.
func (m *keyModel) warnOfReplacedKey(chain *lineage, diags *diag.Diagnostics) {
	key, err := keyring.ParseSecret(m.Key.ValueString())
	if err != nil {
		return // the state has none
	}
	for _, k := range chain.Keys {
		if k.Key.Id == key.ID() && k.Key.Successor != "" {
			diags.AddWarning("Provisioning key "+k.Key.Name+" was rotated outside Terraform",
				"The key attribute still holds the old key "+key.ID()+". For a new key, increment key_wo_version.")
		}
	}
}

func sameRule(a, b *iapmeshv1.TokenRule) bool {
	if a == nil || b == nil {
		return a == b
	}
	return a.Issuer == b.Issuer && a.Keys == b.Keys && a.Ca == b.Ca &&
		maps.EqualFunc(state.TokenRuleOf(a).Claims, state.TokenRuleOf(b).Claims, sameSet[string])
}
