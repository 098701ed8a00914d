// Package session signs and verifies the tokens that prove a user's sign-in, and ends open requests when they
// are no longer allowed. Every node can verify any other node's tokens by itself, so no request needs a
// shared session store or a call to another region. A node's private key never leaves the node:
// docs/decisions/0020-an-old-session-key-waits-for-its-proxy.md.
//
// The package maintains these invariants. Only the result of the signature check is cached, never the
// permission. The expiry is checked on every request, and the issuer, session, user, signing key and signing
// node are checked for each new view. A token for one purpose is refused for every other purpose. A node can
// sign only for the routes that it serves. Tokens larger than MaxToken are never parsed. Anything unknown is
// refused.
//
// Other packages handle authorization (policy), user authentication (node/signin/login) and request routing
// (node/proxy).
package session

import (
	"errors"
	"fmt"
	"time"

	"github.com/iapmesh/iapmesh/internal/diag"
	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/internal/identity"
	"github.com/iapmesh/iapmesh/internal/revision"
	"github.com/iapmesh/iapmesh/node/signin/offline"
	"github.com/iapmesh/iapmesh/node/state"
)

// Session is a verified sign-in. It is shared between requests and must not be modified.
type Session struct {
	Identity identity.Identity
	ID       string // the sid claim; the same on every host and after a renewal
	Host     string // the only valid host, lowercase without a port; empty means any
	// Minted is the minter's revision at sign-in (the rev claim). Revocations committed later apply to the
	// session.
	Minted      revision.Revision
	KID         string // ID of the signing key
	MintingNode string // node ID
	MintingKey  string // the provisioning key under which the minting node joined
	IssuedAt    time.Time
	Expires     time.Time // the exp claim, in whole seconds; keyring.Skew is tolerated after it
	SignedInAt  time.Time // time of sign-in at the identity provider, in whole seconds
	CheckedAt   time.Time // when the provider last confirmed the sign-in, in whole seconds
	Proof       any       // what node/signin/service verified for a service; nil for a user
	Open        Open      // never stored in a token

	// For an access token, Client is the MCP client that the user authorized, and Route is the name of the only
	// route that the token opens. Both are empty for a session token.
	Client, Route string
	Consent       string // the ID that revokes only this client; empty for a session token

	Binding offline.Binding // lets the client renew the token without a leader; may be zero

	renewableUntil time.Time // set only by Mint, for a Session with a Binding
	issuer         string    // empty if the Session did not come from a token
}

// Open holds the state of a session that is renewed only to keep existing connections open. Those
// connections were authorized with an earlier token; the browser receives no new token.
type Open struct {
	// Only is true if the session applies only to open connections. To get a new token, the browser must go to
	// the identity provider.
	Only bool
	// Uncheckable is true if only a browser can query the identity provider, in which case session.recheck does
	// not end the session.
	Uncheckable bool
	// Successor is the ID of the browser's current session. Signing out of that session closes the connections.
	Successor string
}

// Due reports whether the token is past half of its lifetime and should be renewed.
func (s *Session) Due(now time.Time) bool { return now.Sub(s.IssuedAt) > s.Expires.Sub(s.IssuedAt)/2 }

// CookieLife returns how long a browser should keep a newly minted token. That can be longer than the token
// is valid, because a renewal without a leader needs the expired token.
func (s *Session) CookieLife(now time.Time) time.Duration {
	return max(s.Expires.Sub(now), s.renewableUntil.Sub(now))
}

// Ending reports whether the token is in the last tenth of its life.
func (s *Session) Ending(now time.Time) bool {
	return s.Expires.Sub(now) < s.Expires.Sub(s.IssuedAt)/10
}

// Limit returns the time beyond which no renewal extends the session. See Grant.expires.
func (s *Session) Limit(view *state.View) time.Time {
	limit := s.SignedInAt.Add(time.Duration(view.Config.SessionTimesOf(s.Identity.Provider()).Max))
	if d := s.Identity.Device; d != nil && d.Until.Before(limit) {
		limit = d.Until
	}
	return limit.Truncate(time.Second)
}

// OfflineLimit is like Limit, but assumes that the sign-in cannot be checked again, as during an outage.
func (s *Session) OfflineLimit(view *state.View) time.Time {
	times := view.Config.SessionTimesOf(s.Identity.Provider())
	return offline.Deadline(times, s.SignedInAt, s.CheckedAt).Truncate(time.Second)
}

// On returns ErrInvalid unless the session is valid for host. This makes a cookie captured by one host's node
// or application useless on another host. Verify does not know the host, so code that reads a cookie must
// also call On.
func (s *Session) On(host string) error {
	if s.Host != "" && s.Host != host {
		return invalid("session of host %s", s.Host)
	}
	return nil
}

// Errors for a refused token, to be compared with errors.Is. All are fault.Unauthenticated, so the user must
// sign in again.
var (
	ErrInvalid = fault.New(fault.Unauthenticated, "session is invalid")
	ErrExpired = fault.New(fault.Unauthenticated, "session has expired")
	ErrRevoked = fault.WithCode(fault.New(fault.Unauthenticated, "session is revoked"), diag.ErrorSessionRevoked)
)

// UnknownKeyError indicates that the view has no signing key with the token's kid. If Newer is set, the token
// claims that its key is newer than the view. Verifier.Await can then wait for the key, and the client must
// get a 503, never a sign-in. Otherwise the error is equivalent to ErrInvalid.
type UnknownKeyError struct {
	KID   string
	Newer bool
	Needs revision.Revision // the revision that the view must reach; zero unless Newer
}

func (e *UnknownKeyError) Error() string {
	if e.Newer {
		return fmt.Sprintf("signing key %s: this node has not yet reached revision %s", e.KID, e.Needs)
	}
	return fmt.Sprintf("signing key %s is unknown", e.KID)
}

// Unwrap returns an error of kind Unavailable if Newer is set, and Unauthenticated otherwise.
func (e *UnknownKeyError) Unwrap() error {
	if e.Newer {
		return fault.New(fault.Unavailable, "this node's view is too old")
	}
	return ErrInvalid
}

// ProviderError indicates that a session is valid, but comes from an identity provider that the route does
// not accept. Its kind is Denied.
type ProviderError struct {
	Session *Session
	Route   string
}

func (e *ProviderError) Error() string {
	return fmt.Sprintf("route %s takes no users of identity provider %s", e.Route, e.Session.Identity.Provider())
}

// Unwrap returns an error of kind Denied.
func (e *ProviderError) Unwrap() error {
	return fault.New(fault.Denied, "the session is from another identity provider")
}

func invalid(format string, args ...any) error {
	return fmt.Errorf("%w: %w", ErrInvalid, fmt.Errorf(format, args...))
}

func revoked(format string, args ...any) error {
	return fmt.Errorf("%w: %w", ErrRevoked, fmt.Errorf(format, args...))
}

// reason returns the metric label for why a token was refused.
func reason(err error) string {
	var unknown *UnknownKeyError
	var other *ProviderError
	switch {
	case err == nil:
		return "ok"
	case errors.As(err, &other):
		return "provider"
	case errors.As(err, &unknown) && unknown.Newer:
		return "newer_key"
	case errors.As(err, &unknown):
		return "unknown_key"
	case errors.Is(err, ErrExpired):
		return "expired"
	case errors.Is(err, ErrRevoked):
		return "revoked"
	}
	return "invalid"
}
