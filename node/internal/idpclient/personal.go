package idpclient

import (
	"encoding/json"
	"strings"
)

// maxAccountClaim is twice the longest name of an account, so that a refusal can show what is wrong with one.
const maxAccountClaim = 64

// claimsOf is identity.Identity.Claims. It leaves out what is no short text, and changes nothing.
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

// only returns a claim that is a text, or a list of one, as an attribute of LDAP is; otherwise nothing.
func (c Claims) only(name string) string {
	var text string
	var list []string
	raw := c.find(name)
	if json.Unmarshal(raw, &text) != nil && json.Unmarshal(raw, &list) == nil && len(list) == 1 {
		return list[0]
	}
	return text
}
