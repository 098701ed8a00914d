package profile

import (
	"crypto/x509"
	"errors"
	"slices"
	"strings"
	"time"

	"github.com/iapmesh/iapmesh/internal/diag"
	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/internal/text/phrase"
)

// Session describes a short-lived profile from "iapmesh admin login".
type Session struct {
	ID    string `json:"id"`
	Login string `json:"login"` // the command to sign in again
}

// sessionEndedError indicates that a short-lived profile is no longer valid. Its message includes the login
// command, so that every client shows it.
type sessionEndedError struct {
	err   error
	login string
}

func (e sessionEndedError) Error() string {
	if fault.CodeOf(e.err) == diag.ErrorAccountBlocked {
		return e.err.Error() + ". Ask another administrator to lift the block"
	}
	if e.login == "" {
		return e.err.Error()
	}
	return e.err.Error() + ". To sign in again, run: " + e.login
}

func (e sessionEndedError) Unwrap() error { return e.err }

func (s *Session) ended(why error) error {
	return fault.Wrap(fault.Unauthenticated, sessionEndedError{why, s.Login})
}

// SessionEnded reports whether an error means that a short-lived profile needs a new login.
func SessionEnded(err error) bool { return errors.As(err, new(sessionEndedError)) }

// RequireStored returns a Denied error if the profile is short-lived. operation is a phrase such as "a
// restore".
func (p *Profile) RequireStored(operation string) error {
	if p.Session == nil {
		return nil
	}
	return fault.New(fault.Denied, "%s requires a stored profile, but this profile is from \"iapmesh admin "+
		"login\": select a stored profile with --profile", operation)
}

// checkSession returns an error if the profile is short-lived and has expired.
func (p *Profile) checkSession(leaf *x509.Certificate, now time.Time) error {
	if p.Session == nil || leaf == nil || now.Before(leaf.NotAfter) {
		return nil
	}
	return p.Session.ended(fault.New(fault.Unauthenticated, "the session of %s expired at %s", p.Name,
		phrase.Time(leaf.NotAfter)))
}

// unknownSession returns an error if the profile is short-lived and no control node completed a handshake
// with it, as after a restore or a CA rotation. Waiting would not help.
func (p *Profile) unknownSession(attempts []error) error {
	isOther := func(err error) bool {
		return !strings.Contains(err.Error(), "tls: bad certificate") &&
			fault.CodeOf(err) != diag.ErrorServerNotTrusted
	}
	if p.Session == nil || len(attempts) == 0 || slices.ContainsFunc(attempts, isOther) {
		return nil
	}
	return p.Session.ended(fault.New(fault.Unauthenticated, "no control node accepts the session of %s (%w)",
		p.Name, attempts[0]))
}
