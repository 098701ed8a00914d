package main

import (
	"cmp"
	"maps"

	"github.com/hashicorp/terraform-plugin-framework/diag"

	"github.com/iapmesh/iapmesh/internal/text/pemtext"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/keyring/jointoken"
	"github.com/iapmesh/iapmesh/node/state"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// rule returns the key's token rule, or nil only if none of the rule's attributes is set. An accidentally
// empty issuer is therefore rejected, instead of producing a key that admits anyone who can read the state.
func (m *keyModel) rule() (*keyring.TokenRule, error) {
	if m.Issuer.IsNull() && m.Claims == nil && m.JWKS.IsNull() && m.IssuerCA.IsNull() {
		return nil, nil
	}
	ca := m.IssuerCA.ValueString() // cleaned for control nodes of release 0.8, which need well-formed PEM
	rule := &keyring.TokenRule{Issuer: m.Issuer.ValueString(), Claims: m.Claims, Keys: m.JWKS.ValueString(),
		CA: cmp.Or(string(pemtext.Clean([]byte(ca))), ca)}
	return rule, jointoken.CheckRule(rule)
}

// makesKey reports whether the provider generates the key itself and stores it in the Terraform state.
func (m *keyModel) makesKey() bool {
	return !m.Issuer.IsNull() && m.KeyWO.IsNull() && m.Rotator.IsNull()
}

// warnOfReplacedKey warns if the key stored in the state was rotated outside Terraform, which has no way to
// learn the new key.
func (m *keyModel) warnOfReplacedKey(chain *lineage, diags *diag.Diagnostics) {
	key, err := keyring.ParseSecret(m.Key.ValueString())
	if err != nil {
		return // the state holds no key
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
