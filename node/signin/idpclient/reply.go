package idpclient

import (
	"context"
	"errors"
	"net/url"
	"time"

	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/node/state"
)

// Outcome is the result of interpreting a provider's reply. At most one of Retry and Refusal is set. If
// neither is, the user has signed in.
type Outcome struct {
	// Provider is nil if the refusal's reason is Mismatch or Unreachable.
	Provider *Provider
	// Proof is the verified user. With a retry or a refusal, it has at most the subject and the refresh token
	// that the provider has issued.
	Proof   Proof
	Retry   *Retry
	Refusal *Refusal
}

// Retry means that the provider rejected an optional part of the request, so the caller should start a new
// attempt without that part. It is an error too, for callers that cannot retry.
type Retry struct {
	// Provider is the provider for the new attempt. Its Offline field reports whether the attempt may request a
	// refresh token.
	Provider *Provider
	Prompt   string
	err      error
}

func (r *Retry) Error() string { return r.err.Error() }
func (r *Retry) Unwrap() error { return r.err }

// Reason classifies a Refusal.
type Reason int

const (
	// InvalidResponse means that the code could not be exchanged, or the token or assertion is not valid.
	InvalidResponse Reason = iota
	// Mismatch means that the reply is from another provider, or the provider's configuration has changed.
	Mismatch
	// Unreachable means that the provider's discovery document or metadata could not be fetched.
	Unreachable
	// RateLimited means that the provider is rate limiting requests.
	RateLimited
	// Declined means that the provider sent an OAuth error instead of a code.
	Declined
	// NoSuchClass means that the provider cannot deliver the requested authentication class.
	NoSuchClass
	// OversizedToken means that the ID token is valid, but too large.
	OversizedToken
)

// Refusal is a failed sign-in. Its error text is for the log and the audit log, and has a fault kind. Show
// users only Advice: the error text can include the provider's description, which anyone can put into a
// callback URL.
type Refusal struct {
	Reason     Reason
	Subject    string        // the verified user, for OversizedToken
	RetryAfter time.Duration // for RateLimited; 0 if the provider specified no delay

	provider string
	code     string // the OAuth error code in the callback, unsanitized
	err      error
}

func (r *Refusal) Error() string { return r.err.Error() }
func (r *Refusal) Unwrap() error { return r.err }

// Advice explains the refusal to the user.
func (r *Refusal) Advice() string {
	if r.code != "" {
		return r.provider + " responded: " + Plain(r.code, 64) + "."
	}
	if oversized, ok := errors.AsType[*OversizedTokenError](r.err); ok {
		return oversized.Advice()
	}

	switch r.Reason {
	case Mismatch:
		return "The sign-in expired, or " + r.provider + " did not send this response."
	case Unreachable:
		return "Your identity provider, " + r.provider + ", is not responding. Try again in a few minutes."
	case RateLimited:
		return "Your identity provider, " + r.provider + ", is receiving too many requests. Try again in a minute."
	case NoSuchClass:
		return r.provider + " did not confirm that you used the required sign-in method."
	}
	return r.provider + " sent an invalid response."
}

// Interpret verifies a provider's reply to an attempt. query is the query of the callback; for SAML, its
// parameter "code" holds the SAMLResponse. The caller must have checked that the browser started the attempt.
//
// Each retry drops the part of the request that caused it, so a provider cannot cause a redirect loop.
func (c *Client) Interpret(ctx context.Context, view *state.View, a Attempt, query url.Values) Outcome {
	p, err := c.expectedProvider(ctx, view, a, query)
	if err != nil {
		refusal := &Refusal{Reason: Mismatch, provider: a.Provider, err: err}
		if fault.Is(err, fault.Unavailable) {
			refusal.Reason = Unreachable
		}
		return Outcome{Refusal: refusal}
	}

	out, code := Outcome{Provider: p}, query.Get("error")
	if code != "" {
		err = p.callbackError(code, query.Get("error_description"))
	} else {
		out.Proof, err = c.redeem(ctx, view, p, a, query.Get("code"))
	}

	switch {
	case err == nil:
	case code == "invalid_scope" && a.Offline, errors.Is(err, ErrOfflineAccess):
		// Some providers advertise refresh tokens, but allow them only for some clients or users.
		out.Retry = &Retry{Provider: p.Online(), Prompt: a.Prompt, err: err}
	case code != "" && code != "access_denied" && a.Prompt == PromptSelect:
		// Some providers have no account picker. Their login form also lets the user switch accounts.
		out.Retry = &Retry{Provider: p, Prompt: PromptLogin, err: err}
	default:
		out.Refusal = newRefusal(a.Provider, code, err)
	}
	return out
}

// callbackError returns the Denied error for an OAuth error in the callback (RFC 6749 §4.1.2.1).
func (p *Provider) callbackError(code, description string) error {
	if code == "unmet_authentication_requirements" { // OpenID Connect Unmet Authentication Requirements 1.0
		return fault.New(fault.Denied, "provider %s answered %s: %w: %.300s", p.Name, code, ErrNoSuchClass,
			description)
	}
	return fault.New(fault.Denied, "provider %s answered %s: %.300s", p.Name, Plain(code, 64), description)
}

func newRefusal(provider, code string, err error) *Refusal {
	r := &Refusal{Reason: InvalidResponse, provider: provider, code: code, err: err}
	oversized, isOversized := errors.AsType[*OversizedTokenError](err)
	limit, isLimited := errors.AsType[*RateLimitError](err)

	switch {
	case errors.Is(err, ErrNoSuchClass):
		r.Reason = NoSuchClass
	case code != "":
		r.Reason = Declined
	case isOversized:
		r.Reason, r.Subject = OversizedToken, oversized.Subject
	case isLimited:
		r.Reason, r.RetryAfter = RateLimited, limit.RetryAfter()
	}
	return r
}
