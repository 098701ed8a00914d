package resource

// Username specifies how a provider's users get the name by which applications know them. At most one field
// may be set.
type Username struct {
	// Claim names the claim or SAML attribute that holds the name, such as preferred_username.
	Claim string `json:"claim,omitempty" yaml:"claim"`
	// Domain takes the name from a verified email address in this domain: ana@DOMAIN has the name ana.
	Domain string `json:"domain,omitempty" yaml:"domain"`
}
