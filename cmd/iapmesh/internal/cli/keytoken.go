package cli

import (
	"strings"
	"unicode/utf8"

	"github.com/spf13/cobra"
	"github.com/spf13/pflag"

	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/keyring/jointoken"
	"github.com/iapmesh/iapmesh/node/state"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// TokenFlags holds the flags that specify which platform token a new key requires.
type TokenFlags struct {
	issuer, keysFile, caFile string
	claims                   []string
	flags                    *pflag.FlagSet
}

// Register adds the flags to a command.
func (t *TokenFlags) Register(cmd *cobra.Command, key string) {
	t.flags = cmd.Flags()
	t.flags.StringVar(&t.issuer, "issuer", "",
		"make "+key+" require a token from the OpenID Connect issuer at this https `URL`; requires --claim")
	t.flags.StringArrayVar(&t.claims, "claim", nil,
		"required token claim, as `NAME=VALUE`; may be repeated (if a name is repeated, any of its values matches)")
	t.flags.StringVar(&t.keysFile, "jwks-file", "",
		"JWKS `FILE` with the issuer's public keys, if control nodes cannot fetch them anonymously")
	t.flags.StringVar(&t.caFile, "issuer-ca", "",
		"PEM `FILE` with the CA for the issuer's TLS certificate (default: system CAs)")
}

// Rule returns the token rule that the flags describe, or nil if none of them is set. A flag that is set but
// empty is an error, because it must not produce a key that admits anyone who reads it.
func (t *TokenFlags) Rule(c *Context) (*keyring.TokenRule, error) {
	given := t.flags.Changed
	if !given("issuer") && !given("claim") && !given("jwks-file") && !given("issuer-ca") {
		return nil, nil
	}
	if t.issuer == "" || len(t.claims) == 0 || !utf8.ValidString(t.issuer) {
		return nil, Usagef("to require a token, specify both --issuer URL and --claim NAME=VALUE")
	}

	rule := &keyring.TokenRule{Issuer: t.issuer, Claims: map[string][]string{}}
	for _, claim := range t.claims {
		name, value, _ := strings.Cut(claim, "=")
		if name == "" || value == "" || !utf8.ValidString(claim) {
			return nil, Usagef("--claim %.80q: expected NAME=VALUE", claim)
		}
		rule.Claims[name] = append(rule.Claims[name], value)
	}

	for _, f := range []struct {
		flag, file string
		read       func(name string, limit int) ([]byte, error)
		into       *string
	}{{"jwks-file", t.keysFile, c.ReadInput, &rule.Keys}, {"issuer-ca", t.caFile, c.readCAs, &rule.CA}} {
		if !given(f.flag) {
			continue
		}
		data, err := f.read(f.file, keyring.MaxIssuerKeys)
		if err != nil {
			return nil, err
		}
		if len(data) == 0 {
			return nil, Usagef("--%s: the file is empty", f.flag)
		}
		*f.into = string(data)
	}

	return rule, jointoken.CheckRule(rule) // validate locally, before a private key could leave this machine
}

// IssuerText formats a token rule's issuer. It includes any custom source of public keys, because those keys
// determine who can sign tokens.
func IssuerText(r *iapmeshv1.TokenRule) string {
	if r.GetKeys() != "" || r.GetCa() != "" {
		return r.Issuer + ", " + state.TokenRuleOf(r).TrustText()
	}
	return r.GetIssuer()
}

// ClaimsText formats the claims that a token must have.
func ClaimsText(r *iapmeshv1.TokenRule) string {
	if r == nil {
		return ""
	}
	return state.TokenRuleOf(r).ClaimsText()
}

// ruleLines returns the lines that KeyLines prints for a token rule.
func ruleLines(r *iapmeshv1.TokenRule) []string {
	if r == nil {
		return nil
	}
	return []string{"It requires a token from " + IssuerText(r), "  claims:   " + ClaimsText(r),
		"  audience: " + r.Audience}
}
