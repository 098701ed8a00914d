// Package jointoken verifies the platform token that a provisioning key requires (keyring.TokenRule), and the
// token with which a CI job signs in as an administrator.
//
// Invariants: Anyone may send a token, so error messages include neither the token nor the rule, and the
// signature is verified before anything is compared with the rule. An issuer's keys are fetched only from the
// location in the rule, and at most every ten seconds.
//
// The leader, not this package, ensures that a token admits only one node.
package jointoken

import (
	"bytes"
	"cmp"
	"context"
	"crypto/sha256"
	"encoding/base64"
	"errors"
	"fmt"
	"maps"
	"slices"
	"strings"
	"sync"
	"time"
	"unicode"
	"unicode/utf8"

	"github.com/go-jose/go-jose/v4/json" // rejects duplicate names, and is case-sensitive
	"github.com/go-jose/go-jose/v4/jwt"

	"github.com/iapmesh/iapmesh/internal/diag"
	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/internal/text/phrase"
	"github.com/iapmesh/iapmesh/internal/token/claimrule"
	"github.com/iapmesh/iapmesh/internal/token/jwks"
	"github.com/iapmesh/iapmesh/keyring"
)

// Token describes a verified token that satisfies a rule.
type Token struct {
	keyring.Voucher
	IssuedAt, ExpiresAt time.Time
}

// Refusal is wrapped by every error that Verify returns. Its message is safe to show to the sender of the
// token.
type Refusal struct {
	text   string
	Detail string // for administrators; may quote the rule and claims, but never the token

	authentic bool
}

func (r *Refusal) Error() string { return r.text }

// Authentic reports whether the rule's issuer signed the refused token.
func (r *Refusal) Authentic() bool { return r.authentic }

// Untimely reports whether the token was rejected because of its validity period. The error message then
// gives the reason.
func (r *Refusal) Untimely() bool { return r.authentic && r.text != notForKey }

func refuse(text, format string, args ...any) error {
	return fault.Wrap(fault.Denied, &Refusal{text: text, Detail: fmt.Sprintf(format, args...)})
}

// Each message covers several causes, which an unauthenticated client must not be able to distinguish.
const (
	notOfIssuer = "the token is not from the issuer that the key requires"
	notForKey   = "the token's audience or claims do not match what the key requires"
)

// Verifier verifies tokens, and caches the public keys of their issuers. The zero value is ready to use, and
// is safe for concurrent use.
type Verifier struct {
	mu     sync.Mutex
	caches map[source]*jwks.Cache // guarded by mu; only administrators add sources
}

// Verify checks a token against a rule, and returns its subject and validity period. It returns a Denied
// error for a rejected token, or an Unavailable error if the issuer does not respond. now must be the same
// clock in all calls.
func (v *Verifier) Verify(
	ctx context.Context, rule *keyring.TokenRule, token string, now func() time.Time,
) (*Token, error) {
	return v.VerifyWithKeysAt(ctx, rule, "", token, now)
}

// VerifyWithKeysAt is like Verify, but fetches the issuer's key set from keysURL unless that is empty.
func (v *Verifier) VerifyWithKeysAt(
	ctx context.Context, rule *keyring.TokenRule, keysURL, token string, now func() time.Time,
) (*Token, error) {
	if token == "" {
		err := refuse("the key requires a token from the node's platform: set join.token", "there is none")
		return nil, fault.WithCode(err, diag.ErrorJoinTokenRequired)
	}
	if len(token) > keyring.MaxJoinToken {
		return nil, refuse(fmt.Sprintf("the token has more than %d bytes", keyring.MaxJoinToken), "it is too long")
	}
	payload, err := v.signedPayload(ctx, sourceOf(rule, keysURL), token, now)
	switch {
	case errors.Is(err, jwks.ErrSignature), fault.Is(err, fault.Invalid):
		return nil, refuse(notOfIssuer, "%s: %v", rule.Issuer, err)
	case err != nil:
		return nil, fault.Wrap(fault.Unavailable,
			&Refusal{text: "the leader cannot get the public keys of the token's issuer", Detail: err.Error()})
	}

	verified, err := checkClaims(rule, payload, now())
	if r, ok := errors.AsType[*Refusal](err); ok {
		r.authentic = r.text != notOfIssuer
	}
	return verified, err
}

// checkClaims checks a token's signed payload against the rule.
func checkClaims(rule *keyring.TokenRule, payload []byte, now time.Time) (*Token, error) {
	var registered jwt.Claims
	var all map[string]any
	numbers := json.NewDecoder(bytes.NewReader(payload))
	numbers.SetNumberType(json.UnmarshalJSONNumber)
	if json.Unmarshal(payload, &registered) != nil || numbers.Decode(&all) != nil {
		return nil, refuse(notOfIssuer, "its claims cannot be read")
	}
	if !jwks.IsIssuer([]string{rule.Issuer}, registered.Issuer) {
		return nil, refuse(notOfIssuer, "its issuer is %.200q, not %s", registered.Issuer, rule.Issuer)
	}

	issued, err := checkTimes(&registered, now)
	if err != nil {
		return nil, err
	}

	// Require a single audience, because any other audience also receives the token and could join with it.
	if !slices.Equal(registered.Audience, []string{rule.Audience}) {
		return nil, refuse(notForKey, "its audience is %.200q, and must be only %s",
			strings.Join(registered.Audience, ", "), rule.Audience)
	}
	for _, name := range slices.Sorted(maps.Keys(rule.Claims)) {
		if value := claimrule.Find(all, name); !claimrule.Fits(value, rule.Claims[name]) {
			return nil, refuse(notForKey, "its claim %s is %.200q, not %s", name, fmt.Sprint(value),
				strings.Join(rule.Claims[name], " or "))
		}
	}

	subject := registered.Subject
	if subject == "" || len(subject) > keyring.MaxTokenText || !utf8.ValidString(subject) ||
		strings.ContainsFunc(subject, unicode.IsControl) {
		return nil, refuse(notForKey, "its claim sub must be text of 1 to %d bytes", keyring.MaxTokenText)
	}

	digest := sha256.Sum256(payload)
	return &Token{keyring.Voucher{Issuer: rule.Issuer, Subject: subject, Digest: digest[:]}, issued,
		registered.Expiry.Time()}, nil
}

// Peek returns the digest and the expiry of a token without verifying it. A node uses it for its own token.
func Peek(token string) (digest []byte, expires time.Time, ok bool) {
	_, rest, _ := strings.Cut(token, ".")
	encoded, _, _ := strings.Cut(rest, ".")
	payload, err := base64.RawURLEncoding.DecodeString(encoded)

	var claims jwt.Claims
	if err != nil || json.Unmarshal(payload, &claims) != nil || claims.Expiry == nil {
		return nil, time.Time{}, false
	}

	sum := sha256.Sum256(payload)
	return sum[:], claims.Expiry.Time(), true
}

// checkTimes checks that a token is valid at now, and returns when it was issued.
func checkTimes(c *jwt.Claims, now time.Time) (time.Time, error) {
	var problem string
	issued, expires := cmp.Or(c.IssuedAt, c.NotBefore).Time(), c.Expiry.Time()
	switch {
	case c.Expiry == nil || c.IssuedAt == nil && c.NotBefore == nil:
		problem = "the token does not say when it was issued (iat) and when it expires (exp)"
	case expires.Sub(issued) > keyring.MaxJoinTokenLife+keyring.Skew:
		problem = "the token is valid for more than an hour: request a shorter lifetime from the platform"
	case !now.Before(expires.Add(keyring.Skew)):
		problem = "the token has expired"
	case now.Add(keyring.Skew).Before(issued), now.Add(keyring.Skew).Before(c.NotBefore.Time()):
		problem = "the token is not valid yet: check the clocks"
	default:
		return issued, nil
	}
	return issued, refuse(problem, "it is valid from %s until %s", phrase.Time(issued),
		phrase.Time(expires))
}
