package userids

import (
	"cmp"
	"encoding/json"
	"maps"
	"slices"

	"github.com/iapmesh/iapmesh/node/resource"
	"github.com/iapmesh/iapmesh/node/signin/saml"
	"github.com/iapmesh/iapmesh/node/state"
)

// effect describes how changing a field can affect a provider's users.
type effect int

const (
	changesIDs       effect = iota // the zero value, so that a field missing from effects warns
	changesAddresses               // changes email addresses or whether they are verified
	changesNothing
)

// signInHost is the name used for the sign_in_host field of Settings. That host is the mesh's SAML entity ID
// and OpenID Connect sector identifier, and a provider may issue different user IDs for each value.
const signInHost = "sign_in_host of Settings"

// effects maps each field of an IdentityProvider to its effect. The map is read-only.
var effects = map[string]effect{
	"kind":              changesNothing,
	"name":              changesIDs, // the name is the prefix of every account
	"preset":            changesIDs, // the GitHub preset uses its own protocol
	"scim_token.secret": changesNothing,
	"mfa_acr":           changesNothing,
	"username.claim":    changesNothing, // rules and blocks do not use usernames
	"username.domain":   changesNothing,

	"oidc.issuer":               changesIDs,
	"oidc.client_id":            changesIDs, // sub may be pairwise, as in Entra ID
	"oidc.client_secret.secret": changesNothing,
	"oidc.groups_claim":         changesNothing,
	"oidc.email_claim":          changesAddresses,
	"oidc.scopes":               changesAddresses,
	"oidc.always_ask_userinfo":  changesAddresses,
	"oidc.access_type":          changesNothing,
	"oidc.ca":                   changesNothing,
	"oidc.microsoft_graph":      changesNothing,
	"oidc.groups_separator":     changesNothing,

	"saml.metadata_url":      changesIDs,
	"saml.metadata":          changesIDs,
	"saml.entity_id":         changesIDs,
	"saml.ca":                changesNothing,
	"saml.subject_attribute": changesIDs,
	"saml.email_attribute":   changesAddresses,
	"saml.name_attribute":    changesNothing,
	"saml.groups_attribute":  changesNothing,
	"saml.groups_separator":  changesNothing,
	"saml.name_id_format":    changesIDs,

	"shared_signals.issuer":               changesNothing,
	"shared_signals.audience":             changesNothing,
	"shared_signals.endpoint_url":         changesNothing,
	"shared_signals.token.secret":         changesNothing,
	"shared_signals.token_url":            changesNothing,
	"shared_signals.client_id":            changesNothing,
	"shared_signals.client_secret.secret": changesNothing,
	"shared_signals.scope":                changesNothing,
}

// settings maps a provider's non-empty fields, named as in effects, to their JSON values.
type settings map[string]string

// settingsOf returns a provider's settings, normalized to remove differences that cannot change an ID. host
// is the sign-in host.
func settingsOf(v *state.View, spec *resource.IdentityProvider, host string) settings {
	p := *spec
	p.OIDC.Issuer = cmp.Or(p.OIDC.Issuer, p.Special().Issuer)
	if product := p.Product(); product == resource.GitHub || product == resource.Google {
		p.OIDC.ClientID, host = "", "" // these providers give all clients the same IDs
	}
	if p.Preset != resource.GitHub {
		p.Preset = ""
	}
	if p.UsesSAML() {
		p.SAML = v.WithNameIDFormat(p.Name, p.SAML)
	}
	if p.SAML.SubjectAttribute != "" {
		p.SAML.NameIDFormat = ""
	}
	if found, err := saml.ParseMetadata([]byte(p.SAML.Metadata), p.SAML.EntityID); err == nil {
		p.SAML.Metadata = found.EntityID() // a new certificate does not change IDs
	}

	out := settings{signInHost: host}
	doc, _ := json.Marshal(p) // cannot fail, since p has only strings and booleans
	out.add("", doc)
	return out
}

func (s settings) add(path string, value json.RawMessage) {
	var fields map[string]json.RawMessage
	if json.Unmarshal(value, &fields) != nil {
		if string(value) != `""` {
			s[path] = string(value)
		}
		return
	}
	for name, field := range fields {
		if path != "" {
			name = path + "." + name
		}
		s.add(name, field)
	}
}

// differences returns the fields with effect e that differ between s and other.
func (s settings) differences(other settings, e effect) []string {
	all := maps.Clone(s)
	maps.Copy(all, other)
	return slices.DeleteFunc(slices.Sorted(maps.Keys(all)),
		func(field string) bool { return effects[field] != e || s[field] == other[field] })
}
