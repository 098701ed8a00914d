package session

import (
	"errors"
	"strings"
	"time"

	"github.com/iapmesh/iapmesh/audit/auditfacts"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node/resource"
	"github.com/iapmesh/iapmesh/node/state"
)

// Attribute annotates err, the reason why a request with the token was refused, so that the audit record
// names the token's user. It returns err unchanged unless a trusted proxy signed the token, and the session
// is revoked or the user is blocked. The token may have expired. Verifier's errors are already annotated.
func Attribute(err error, view *state.View, token string, now time.Time) error {
	s, signErr := Renewable(view, token, now)
	if signErr != nil {
		return err
	}
	return attribute(err, view, nil, s)
}

// attributeRefusal is like Attribute, for a token that verify has refused.
func (v *Verifier) attributeRefusal(
	err error, view *state.View, route *resource.Route, token, accessTo string,
) error {
	if !errors.Is(err, ErrRevoked) && !errors.Is(err, ErrExpired) {
		return err
	}

	s, signErr := signedAtAnyTime(view, purposeOf(token, accessTo), token, v.now())
	if signErr != nil {
		return err
	}
	return attribute(err, view, route, s)
}

func attribute(err error, view *state.View, route *resource.Route, s *Session) error {
	// A node must not put names into the log of an application that it does not serve.
	signer := view.Keyring.Nodes[s.MintingNode]
	if route == nil && signer.Private || route != nil && !view.Selects(signer, route) {
		return err
	}

	use := &auditfacts.RevokedSession{ID: s.ID, Email: s.Identity.Email,
		Device: s.Identity.SignInDetail()[auditfacts.DetailDevice]}
	switch r := view.Keyring.RevocationOf(&s.Identity, s.ID, s.Minted); {
	case r != nil && r.Block && r.Kind == keyring.RevokeDevice:
		use.Blocked = "device"
	case r != nil && r.Block:
		use.Blocked = "user"
	case r != nil && r.Kind == keyring.RevokeSession && strings.HasPrefix(r.By, "node/"):
		use.SignedOut = true // only a sign-out makes a proxy revoke a session
	case errors.Is(err, ErrRevoked): // the error says so already
	case errors.Is(unrevoked(view, s, true), ErrRevoked):
		use.Expired = true
	default:
		return err
	}

	return &auditfacts.CallerError{Subject: s.Identity.Subject, Err: err, Revoked: use}
}
