package idpclient

import (
	"encoding/json"
	"strings"
)

// maxAccountClaim is twice the maximum length of an account name, so that a refusal can still show an invalid
// name.
const maxAccountClaim = 64

// claimsOf returns the provider's account claims for identity.Identity.Claims. It omits values that are not
// short, printable strings, and never alters a value.
func (p *Provider) claimsOf(value func(name string) string) (claims map[string]string) {
	for _, name := range p.accountClaims {
		text := value(name)
		if text == "" || len(text) > maxAccountClaim || strings.ContainsFunc(text, unprintable) {
			continue
		}
		if claims == nil {
			claims = map[string]string{}
		}
		claims[name] = text
	}
	return claims
}

// singleValue returns a claim that is a string or a one-element list of strings, as LDAP attributes are.
// Otherwise it returns "".
func (c Claims) singleValue(name string) string {
	var text string
	var list []string
	raw := c.find(name)
	if json.Unmarshal(raw, &text) != nil && json.Unmarshal(raw, &list) == nil && len(list) == 1 {
		return list[0]
	}
	return text
}
