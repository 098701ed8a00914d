package auditfacts

import (
	"errors"

	"github.com/iapmesh/iapmesh/audit"
	"github.com/iapmesh/iapmesh/internal/diag"
)

// DetailDevice is the detail key that holds the device on which the user signed in, as AUTHORITY/ID.
const DetailDevice = "device"

// Detail keys that say why a session is revoked.
const (
	DetailBlocked   = "blocked" // "user" or "device"
	DetailSignedOut = "signed_out"
)

// ReasonSignIn is the reason of a count of requests that were redirected to sign in. Unlike other counts,
// these are not refusals.
const ReasonSignIn = "sign_in_required"

// DetailDenied is the detail key that marks the outcome record of a denied request. The HTTP status in such a
// record did not come from the application.
const DetailDenied = "denied"

// CallerError is the error for a token that was refused although its signature was valid, for example because
// its key is revoked.
type CallerError struct {
	Subject string
	Key     string          // empty if a platform signed the token
	Revoked *RevokedSession // nil unless the token is a user's
	Err     error
}

// RevokedSession describes a user's session that was presented after it was revoked or its user was blocked.
type RevokedSession struct {
	ID, Email string
	Device    string // AUTHORITY/ID, if the user signed in on a managed device
	Blocked   string // "user" or "device" if one of them is blocked
	SignedOut bool   // the user ended the session
	Expired   bool   // the error only says that the token or the sign-in has expired
}

// IsRevokedSession reports whether err names the user of a revoked session.
func IsRevokedSession(err error) bool {
	caller, ok := errors.AsType[*CallerError](err)
	return ok && caller.Revoked != nil
}

func (e *CallerError) Error() string { return e.Err.Error() }

// Unwrap returns the underlying error.
func (e *CallerError) Unwrap() error { return e.Err }

// AddCaller adds what a [CallerError] in err knows to the record of the refusal. Set the reason first.
func AddCaller(r *audit.Record, err error) {
	caller, ok := errors.AsType[*CallerError](err)
	if !ok {
		return
	}

	*r = r.With(audit.DetailCaller, caller.Subject)
	if caller.Key != "" {
		r.Detail[audit.DetailKey] = caller.Key
	}

	if s := caller.Revoked; s != nil {
		r.Actor.Email, r.Actor.SessionID, r.Detail[diag.DetailCause] = s.Email, s.ID, diag.CauseRevoked
		if s.Device != "" {
			r.Detail[DetailDevice] = s.Device
		}

		switch {
		case s.Blocked != "":
			r.Detail[DetailBlocked] = s.Blocked
			r.Reason += " (the " + s.Blocked + " is blocked)"
		case s.SignedOut:
			r.Detail[DetailSignedOut] = "yes"
			r.Reason += " (the user had signed out)"
		case s.Expired:
			r.Reason += " (the session was revoked)"
		}
	}
}

// CopyRequest copies the actor, source and target from a decision record to its outcome record, so that a
// search that finds the decision also finds the status and size.
func CopyRequest(outcome, decision *audit.Record) {
	outcome.Actor, outcome.SourceIP = decision.Actor, decision.SourceIP
	outcome.Method, outcome.Host, outcome.Path = decision.Method, decision.Host, decision.Path

	for _, name := range []string{"device", "server"} {
		if value := decision.Detail[name]; value != "" {
			*outcome = outcome.With(name, value)
		}
	}
}
