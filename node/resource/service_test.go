package resource_test

import (
	"strings"
	"testing"

	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/node/resource"
)

// publicKey is a JWK set with the example EC key from RFC 7517, appendix A.1.
const publicKey = `{"keys":[{"kty":"EC","crv":"P-256","x":"MKBCTNIcKUSDii11ySs3526iDZ8AiTo7Tu6KPAqv7D4",
"y":"4Etl6SRW2YiLUrN5vfvVHuhp7x8PxltmWWlbbM4IFyM","kid":"1"}]}`

func TestInvalidOrOverlyBroadServiceTokenRulesAreRejected(t *testing.T) {
	t.Parallel()
	const gitHub, gitLab = "issuer: https://token.actions.githubusercontent.com", "issuer: https://gitlab.com/"
	for token, want := range map[string]string{
		gitHub + ", claims: {repository: acme/shop, ref: refs/heads/main}":    "",
		gitHub + ", claims: {repository_owner_id: 65}":                        "",
		gitHub + ", claims: {sub: ['repo:acme/shop:*', 'repo:acme/pay:*']}":   "",
		gitHub + ", claims: {ref: refs/heads/main}":                           "anyone can get tokens",
		gitHub + ", claims: {job_workflow_ref: acme/ci/x.yml@refs/heads/m}":   "anyone can get tokens",
		gitHub + ", claims: {sub: 'repo:*'}":                                  "anyone can get tokens",
		gitHub + ", claims: {sub: ['repo:acme/shop:*', 'repo:*']}":            "anyone can get tokens",
		gitHub + ", claims: {sub: 'environment:prod'}":                        "anyone can get tokens",
		gitLab + ", claims: {namespace_path: acme}":                           "",
		gitLab + ", claims: {sub: 'project_id:4711:*'}":                       "project_id, project_path, sub (only in the form project_path:OWNER...)",
		gitLab + ", claims: {sub: 'project_id:4711:*', project_id: 4711}":     "",
		gitLab + ", claims: {ref_protected: true}":                            "with one of these claims: namespace_id, ",
		"issuer: https://accounts.google.com, claims: {email_verified: true}": "anyone can get tokens",
		"issuer: https://id.example.com, claims: {ref: main}":                 "",
		"issuer: https://id.example.com, claims: {ref: x*}":                   "it may end in /* or :*",
		"issuer: https://id.example.com, claims: {ref: '*'}":                  "it may end in /* or :*",
		"issuer: https://id.example.com, claims: {ref: a/*/b/*}":              "it may end in /* or :*",
		"issuer: https://id.example.com, claims: {ref: []}":                   "must not be an empty list",
		"issuer: https://id.example.com, claims: {ref: ''}":                   "must be a string",
		"issuer: https://id.example.com":                                      "claims: is required",
		"issuer: http://id.example.com, claims: {a: b}":                       "must be an https URL",
		"claims: {a: b}": "either issuer or spiffe",
		"issuer: https://id.example.com, claims: {a: b}, keys_url: http://x":                                    "keys_url",
		"issuer: https://id.example.com, claims: {a: b}, ca: x":                                                 "no PEM certificate",
		"issuer: https://id.example.com, claims: {a: b}, keys: '" + publicKey + "'":                             "",
		"issuer: https://id.example.com, claims: {a: b}, keys: x":                                               "not a JSON Web Key Set",
		"issuer: https://id.example.com, claims: {a: b}, keys: '{}'":                                            "no public key",
		"issuer: https://id.example.com, claims: {a: b}, keys: '{\"keys\":[{\"kty\":\"oct\",\"k\":\"AAAA\"}]}'": "a private key",
		"issuer: https://id.example.com, claims: {a: b}, keys_url: https://x, keys: '" + publicKey + "'":        "remove keys_url",
		"spiffe: spiffe://example.com/shop, keys_url: https://spire.example.com:8443":                           "",
		"spiffe: spiffe://example.com/shop/*, keys_url: https://spire.example.com:8443":                         "",
		"spiffe: spiffe://example.com/shop":                                                                     "keys_url: is required",
		"spiffe: spiffe://example.com, keys_url: https://x":                                                     "must be a SPIFFE ID",
		"spiffe: https://example.com/shop, keys_url: https://x":                                                 "must be a SPIFFE ID",
		"spiffe: spiffe://example.com/a*, keys_url: https://x":                                                  "must be a SPIFFE ID",
		"spiffe: spiffe://example.com/a, claims: {a: b}, keys: x":                                               "remove them",
	} {
		t.Run(token, func(t *testing.T) {
			t.Parallel()
			_, err := resource.Parse("m.yaml", []byte("kind: Service\nname: s\ntokens:\n- {"+token+"}\n"))
			if want == "" && err != nil || want != "" && (!fault.Is(err, fault.Invalid) ||
				!strings.Contains(err.Error(), want)) {
				t.Errorf("Parse: got error %v, want an Invalid error with %q (empty means no error)", err, want)
			}
		})
	}
}

func TestTwoServicesCannotShareTokenRule(t *testing.T) {
	t.Parallel()
	one := "kind: Service\nname: a\ntokens:\n- {issuer: 'https://id.example.com', claims: {a: b}}\n"
	two := "---\n" + strings.Replace(one, "name: a", "name: b", 1)
	if _, err := compile(t, one+two); !fault.Is(err, fault.Invalid) ||
		!strings.Contains(err.Error(), "Service/b: tokens[0]: these tokens already belong to Service/a") {
		t.Errorf("Compile with the same token rule in two services: got error %v, want a conflict with Service/a", err)
	}
	if _, err := compile(t, one+strings.Replace(two, "a: b", "a: c", 1)); err != nil {
		t.Errorf("Compile with different token rules: got error %v, want none", err)
	}
}
