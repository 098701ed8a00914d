package session

import (
	"time"

	"github.com/go-jose/go-jose/v4/json"

	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node/resource"
	"github.com/iapmesh/iapmesh/node/state"
)

const statementType = "iapmesh-statement+jwt"

// statements returns the Purpose of a statement, which is the token with which the CLI proves its sign-in to
// any host.
func statements() Purpose { return Purpose{statementType, "statement", resource.MaxTokenLife} }

// Renewable returns the session in a session token or a statement that a trusted proxy has signed, even if
// the token has expired or its key has been rotated. It checks no revocation and must never admit a request:
// the caller must verify the session's Binding, and mint a new token.
func Renewable(view *state.View, token string, now time.Time) (*Session, error) {
	p := sessions()
	if typeOf(token) == statementType {
		p = statements()
	}
	return signedAtAnyTime(view, p, token, now)
}

// signedAtAnyTime implements Renewable for a token of the given purpose.
func signedAtAnyTime(view *state.View, p Purpose, token string, now time.Time) (*Session, error) {
	opened, err := open(view, p, token)
	if err != nil {
		return nil, err
	}

	var c claims
	if err := json.Unmarshal(opened.payload, &c); err != nil {
		return nil, invalid("claims")
	}
	s, err := c.session(opened.kid)
	if err != nil {
		return nil, err
	}
	if err := c.check(view, p, s.IssuedAt); err != nil {
		return nil, err
	}
	if s.IssuedAt.Sub(now) > keyring.Skew || s.CheckedAt.Sub(s.IssuedAt) > keyring.Skew {
		return nil, invalid("issued or confirmed in the future")
	}

	key := view.Keyring.SigningKeys[s.KID]
	if !couldSign(key, s.IssuedAt) {
		return nil, invalid("signing key %s is %s", s.KID, key.State)
	}
	node, err := minterOf(view, key)
	if err != nil {
		return nil, err
	}
	if err := inTime(node, s.IssuedAt); err != nil {
		return nil, err
	}

	s.MintingNode, s.MintingKey, s.Consent = node.ID, node.ProvisioningKey, c.Consent
	return s, nil
}

// couldSign reports whether a key is not revoked and was still in use at the given time. A key is retired no
// earlier than one token lifetime after its last use.
func couldSign(key *keyring.SigningKey, at time.Time) bool {
	rotated := key.State == keyring.SigningRetired || key.State == keyring.SigningDestroyed
	return key.Verifies() || rotated && !at.After(key.StateSince.Add(-keyring.SessionTokenLife))
}
