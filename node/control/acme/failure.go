package acme

import (
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"path"
	"strings"
	"time"

	"github.com/caddyserver/certmagic"
	"github.com/mholt/acmez/v3/acme"

	"github.com/iapmesh/iapmesh/internal/text/escape"
	"github.com/iapmesh/iapmesh/internal/text/phrase"
)

// Let's Encrypt lets an account fail five validations of a host, and one more every 12 minutes
// (https://letsencrypt.org/docs/rate-limits/). Beyond that, it refuses orders without naming the cause. The
// limit is applied to every CA, because a URL does not show which limits its CA has.
const (
	allowedFailures = 5
	regainEach      = 12 * time.Minute
	regainAll       = allowedFailures * regainEach
)

// maxReason limits the length of an error in a warning, in bytes.
const maxReason = 600

// failure describes why a host has no new certificate. Once it counts against the CA's limit, it is stored as
// JSON in the replicated state, so that a restart or a new leader also stays within the limit.
type failure struct {
	Since      time.Time `json:"since"`
	Reason     string    `json:"reason"`               // why the last attempt failed
	Validation string    `json:"validation,omitempty"` // the CA's reason for the last failed validation
	Challenge  string    `json:"challenge,omitempty"`  // the type of that validation, such as "http-01"
	Other      string    `json:"other,omitempty"`      // the CA's last reason for another challenge type
	Regained   time.Time `json:"regained"`             // when the CA allows all five failures again
	NotBefore  time.Time `json:"not_before"`           // earliest time for the next attempt
}

// attemptCost is what a failed attempt costs.
type attemptCost struct {
	validations int           // number of challenge types that an attempt tries
	pause       time.Duration // minimum delay before the next attempt
}

// add records an attempt that failed at now, and reports whether it counts against the CA's limit.
func (f *failure) add(err error, now time.Time, cost attemptCost) (counted bool) {
	if f.Since.IsZero() {
		f.Since = now
	}
	f.Reason = describe(err)

	used := time.Duration(cost.validations) * regainEach
	switch problem, _ := errors.AsType[acme.Problem](err); {
	case isValidation(problem):
		if challenge := failedChallenge(problem); challenge != f.Challenge {
			f.Challenge = challenge
			f.Other = f.Validation
		}
		f.Validation = f.Reason
		f.Regained = later(f.Regained, now).Add(used)
	case problem.Type == acme.ProblemTypeRateLimited: // acmez does not pass on Retry-After
		f.Regained = now.Add(regainAll)
	default:
		return false
	}

	// Wait until the CA allows every validation of the next attempt to fail.
	f.NotBefore = later(now.Add(cost.pause), f.Regained.Add(used-regainAll))
	return true
}

// cause returns the reason for a warning. A rate limit or an outage of the CA must not hide why the CA could
// not validate the host. Nor must a closed port hide what is wrong with the other port: acmez returns only
// the error of an attempt's last challenge type, and the order of the types varies.
func (f failure) cause() string {
	text := f.Reason
	if f.Validation != "" && f.Validation != f.Reason {
		text += "; before that, validation failed: " + f.Validation
	}
	if f.Other != "" && f.Other != f.Validation {
		text += "; earlier, another challenge type failed: " + f.Other
	}
	return text
}

// expired reports whether the CA no longer counts any failed validation.
func (f failure) expired() bool { return !f.Regained.After(time.Now()) }

func later(a, b time.Time) time.Time {
	if a.After(b) {
		return a
	}
	return b
}

// isValidation reports whether the CA tried to validate a host, and failed.
func isValidation(p acme.Problem) bool {
	_, ok := p.Resource.(acme.Authorization)
	return ok
}

// failedChallenge returns the type of the challenge that a validation failed, or "" if it is unknown.
func failedChallenge(p acme.Problem) string {
	authorization, _ := p.Resource.(acme.Authorization)
	for _, challenge := range authorization.Challenges {
		if challenge.Error != nil {
			return challenge.Type
		}
	}
	return ""
}

// describe returns an error as one line of limited length.
func describe(err error) string {
	text := err.Error()
	switch problem, _ := errors.AsType[acme.Problem](err); {
	case isValidation(problem), problem.Type == acme.ProblemTypeRateLimited:
		// Omit the libraries' prefixes, which only repeat the host.
		text = cmp.Or(problem.Detail, problem.Title, problem.Type, text)
		for _, sub := range problem.Subproblems {
			text += ": " + sub.Detail
		}
	case problem.Type == acme.ProblemTypeExternalAccountRequired:
		text = "the CA requires an external account binding: set acme.external_account: " + text
	}

	text = escape.Line(strings.Join(strings.Fields(text), " "))
	if len(text) <= maxReason {
		return text
	}

	// Drop the middle, because an error starts with what was tried and ends with the reason.
	return phrase.Clip(text, maxReason/2) + strings.ToValidUTF8(text[len(text)-maxReason/2:], "")
}

// failureKey returns the key under which a host's failure at a CA is stored.
func failureKey(issuer, host string) string {
	return path.Join("failures", certmagic.StorageKeys.Safe(issuer), certmagic.StorageKeys.Safe(host))
}

func isFailure(key string) bool { return strings.HasPrefix(key, "failures/") }

// loadFailure returns a stored failure. It returns the zero value if the failure is missing or unreadable, or
// was stored by a leader whose clock was far ahead.
func (s *storage) loadFailure(ctx context.Context, key string) failure {
	var f failure
	data, err := s.Load(ctx, key)
	if err != nil || json.Unmarshal(data, &f) != nil || time.Until(f.NotBefore) > regainAll {
		return failure{}
	}
	return f
}

func (s *storage) storeFailure(ctx context.Context, key string, f failure) error {
	data, err := json.Marshal(f)
	if err != nil {
		return err
	}
	return s.Store(ctx, key, data)
}
