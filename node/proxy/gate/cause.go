package gate

import (
	"errors"

	"github.com/iapmesh/iapmesh/internal/diag"
	"github.com/iapmesh/iapmesh/node/signin/session"
)

// cause returns the audit cause code for a denial, or "" if the request is allowed.
func (v *verdict) cause() string {
	switch {
	case v.err == nil:
		return ""
	case errors.Is(v.err, ErrOtherProvider):
		return diag.CauseOtherProvider
	case v.barred:
		return diag.CauseOther
	case v.Spelling && !v.Refused && !errors.Is(v.err, ErrStaleGroups):
		return diag.CauseSpelling
	}
	return causeOf(v.err)
}

// causeOf returns the audit cause code for an error that denies a request or ends its access.
func causeOf(err error) string {
	switch {
	case errors.As(err, new(*EndedError)): // must come first, because EndedError wraps ErrDenied
		return diag.CauseEndedByAdmin
	case errors.As(err, new(*IdleError)):
		return diag.CauseIdleTimeout
	case errors.As(err, new(*RateError)):
		return diag.CauseRateLimited
	case errors.Is(err, ErrDenied), errors.Is(err, ErrNoServer), errors.Is(err, ErrNoDatabase),
		errors.Is(err, ErrOtherSpelling):
		return diag.CausePolicy
	case errors.Is(err, ErrStale):
		return diag.CauseStale
	case errors.Is(err, ErrCrossOrigin):
		return diag.CauseCrossOrigin
	case errors.Is(err, session.ErrRevoked):
		return diag.CauseRevoked
	case errors.Is(err, session.ErrExpired), errors.Is(err, session.ErrInvalid):
		return diag.CauseNoSession
	case errors.Is(err, session.ErrRouteGone):
		return diag.CauseNoRoute
	}
	return diag.CauseOther
}
