// Package offline provides what proxies need to renew sessions without a leader (docs/decisions/0099): the
// binding between a token and its client's renewal secret, and the replicated list of sign-ins that the
// leader has ended or changed.
//
// Neither a token nor a secret is sufficient by itself. The list has a fixed maximum size, and evicting an
// entry never allows a renewal that the entry would have refused.
//
// Package node/signin/login decides whether to renew, and node/signin/signins adds entries to the list.
//
// The expired token carries the identity, because a separate cookie would double the size of requests. The
// CLI signs each host name, so a proxy learns nothing that it could use at another host.
package offline

import (
	"crypto/ed25519"
	"crypto/hmac"
	"crypto/sha256"
	"encoding/base64"
	"time"

	"github.com/iapmesh/iapmesh/internal/revision"
	"github.com/iapmesh/iapmesh/node/resource"
)

// Parameters that the CLI sends.
const (
	// ParamStatement holds the CLI's statement (see Extras.Statement). Sending the parameter, even empty,
	// requests a new statement.
	ParamStatement = "statement"
	// ParamSignature holds the result of Sign.
	ParamSignature = "signature"
)

// Extras holds the fields that a proxy adds to its JSON responses for a CLI that sent ParamStatement.
type Extras struct {
	// Statement is a token that grants no access by itself. Combined with a signature, it can be exchanged for
	// tokens for any host.
	Statement string `json:"statement,omitempty"`
	// AskSignInHost tells the CLI to get its statement from the token endpoint of the sign-in host, for example
	// because this proxy serves too few routes to sign a statement that others accept.
	AskSignInHost bool `json:"ask_sign_in_host,omitempty"`
}

// Binding is the claim that ties a token to the client's renewal secret. The zero Binding matches no secret.
type Binding struct {
	Digest string `json:"d,omitempty"` // in a session token: a hash of its host's renewal secret
	Key    string `json:"k,omitempty"` // in a statement: the ProofKey of the sign-in, in base64url
	// Revision is the proxy's revision when the leader or the provider last confirmed the sign-in.
	Revision string `json:"r,omitempty"`
	// NoRefreshToken indicates that the leader stops renewing the sign-in after session.recheck.
	NoRefreshToken bool `json:"n,omitempty"`
	// Provisional indicates that the token was renewed without the leader, or before the provider responded.
	// Such a token stops working if the sign-in turns out to have ended.
	Provisional bool `json:"o,omitempty"`
}

// ForSecret returns a copy of b that is bound to a renewal secret, for use in a session token.
func (b Binding) ForSecret(secret string) Binding {
	sum := sha256.Sum256([]byte("iapmesh/binding/v1 " + secret))
	b.Digest, b.Key = base64.RawURLEncoding.EncodeToString(sum[:16]), ""
	return b
}

// ForKey returns a copy of b that is bound to a public key, for use in a statement.
func (b Binding) ForKey(key ed25519.PublicKey) Binding {
	b.Digest, b.Key = "", base64.RawURLEncoding.EncodeToString(key)
	return b
}

// NotAfter returns b with its revision capped at the signing proxy's own revision. Without the cap, an
// attacker with a stolen session key could claim that the sign-in was confirmed after that key was revoked,
// and get a proxy to sign the claim.
func (b Binding) NotAfter(own revision.Revision) Binding {
	claimed, err := revision.Parse(b.Revision)
	if err == nil && claimed.Epoch == own.Epoch && own.Before(claimed) {
		b.Revision = own.Exact()
	}
	return b
}

// Matches reports whether a session token is bound to a renewal secret.
func (b Binding) Matches(secret string) bool {
	return hmac.Equal([]byte(b.Digest), []byte(b.ForSecret(secret).Digest))
}

// Verify reports whether signature is a valid signature of host and secret by the statement's renewal key.
func (b Binding) Verify(host, secret, signature string) bool {
	key, err := base64.RawURLEncoding.DecodeString(b.Key)
	if err != nil || len(key) != ed25519.PublicKeySize {
		return false
	}

	raw, err := base64.RawURLEncoding.DecodeString(signature)
	return err == nil && ed25519.Verify(key, proofMessage(host, secret), raw)
}

// ProofKey returns the public key that verifies the signatures of a renewal key.
func ProofKey(renewalKey string) ed25519.PublicKey {
	return ed25519.PublicKey(privateKey(renewalKey)[ed25519.SeedSize:])
}

// Sign proves possession of a renewal key to one host, without revealing the key. Like the host's secret, the
// signature is useless at other hosts.
func Sign(renewalKey, host, secret string) string {
	return base64.RawURLEncoding.EncodeToString(ed25519.Sign(privateKey(renewalKey), proofMessage(host, secret)))
}

func privateKey(renewalKey string) ed25519.PrivateKey {
	mac := hmac.New(sha256.New, []byte(renewalKey))
	mac.Write([]byte("iapmesh/proof-key/v1"))
	return ed25519.NewKeyFromSeed(mac.Sum(nil))
}

func proofMessage(host, secret string) []byte {
	return []byte("iapmesh/proof/v1 " + host + " " + secret)
}

// Deadline returns when renewals without a leader must stop. This is session.offline after the next check
// with the provider was due, but no later than session.max after the sign-in.
func Deadline(times resource.SessionTimes, signedIn, checked time.Time) time.Time {
	deadline := checked.Add(time.Duration(times.Recheck + *times.Offline))
	if end := signedIn.Add(time.Duration(times.Max)); end.Before(deadline) {
		return end
	}
	return deadline
}
