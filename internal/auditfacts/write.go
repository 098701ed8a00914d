package auditfacts

import (
	"errors"

	"github.com/iapmesh/iapmesh/audit"
)

// Detail keys with which a proxy describes a refused token whose signature was valid. These values are not in
// Record.Actor, because the caller was not authenticated and must not use the spool space reserved for users.
const (
	DetailKey    = "key"    // the ID of the service key that signed the token
	DetailCaller = "caller" // the token's verified subject, such as "service/ci"
)

// DetailDenied is the detail key that marks the outcome record of a denied request. The HTTP status in such a
// record did not come from the application.
const DetailDenied = "denied"

// CallerError is the error for a token that was refused although its signature was valid, for example because
// its key is revoked.
type CallerError struct {
	Subject string
	Key     string // empty if a platform signed the token
	Err     error
}

func (e *CallerError) Error() string { return e.Err.Error() }

// Unwrap returns the underlying error.
func (e *CallerError) Unwrap() error { return e.Err }

// AddCaller adds the subject and key of a [CallerError] in err to the record of the refusal.
func AddCaller(r *audit.Record, err error) {
	caller, ok := errors.AsType[*CallerError](err)
	if !ok {
		return
	}

	*r = r.With(DetailCaller, caller.Subject)
	if caller.Key != "" {
		r.Detail[DetailKey] = caller.Key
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
