package keyring

import (
	"crypto/ed25519"
	"time"
	"unicode"
	"unicode/utf8"

	"github.com/iapmesh/iapmesh/internal/diag"
	"github.com/iapmesh/iapmesh/internal/fault"
)

// Skew is the maximum tolerated clock difference between nodes. Every validity period is extended by Skew at
// both ends.
const Skew = 60 * time.Second

// Maximum lengths of user-supplied fields, in bytes.
const (
	MaxReason   = 512
	MaxBy       = 256
	MaxSelector = 253
)

// validSelector checks that a route selector can be used in a recipient group's name. It must be printable
// ASCII without slashes or spaces, and must not be "_", which represents the empty selector.
func validSelector(s string) error {
	if len(s) > MaxSelector {
		return fault.New(fault.Invalid, "route selector: too long (%d bytes; the limit is %d)", len(s), MaxSelector)
	}
	if s == "_" {
		return fault.New(fault.Invalid, "route selector %q: leave it empty to select every route", s)
	}
	for i := range len(s) {
		if s[i] <= ' ' || s[i] >= 0x7f || s[i] == '/' {
			return fault.New(fault.Invalid, "route selector %q: must be printable ASCII without spaces and slashes", s)
		}
	}
	return nil
}

// validText rejects free-form text that is too long, is not valid UTF-8, or contains control characters that
// could forge a log line.
func validText(what, s string, limit int) error {
	switch {
	case len(s) > limit:
		return fault.New(fault.Invalid, "%s: too long (%d bytes; the limit is %d)", what, len(s), limit)
	case !utf8.ValidString(s):
		return fault.New(fault.Invalid, "%s: it is not valid UTF-8", what)
	}
	for _, r := range s {
		if unicode.IsControl(r) {
			return fault.New(fault.Invalid, "%s: contains control characters", what)
		}
	}
	return nil
}

func validRoles(what string, roles []Role) error {
	if len(roles) == 0 {
		return fault.About(fault.New(fault.Invalid, "%s: at least one of control, proxy, aggregator is required",
			what), diag.Field.Ref(what))
	}
	if len(roles) > 3 {
		return fault.New(fault.Invalid, "%s: too many roles (%d; the limit is 3)", what, len(roles))
	}

	for i, r := range roles {
		switch r {
		case RoleControl, RoleProxy, RoleAggregator:
		default:
			return fault.New(fault.Invalid, "%s: unknown role %.40q: must be control, proxy or aggregator", what,
				string(r))
		}
		for _, earlier := range roles[:i] {
			if earlier == r {
				return fault.New(fault.Invalid, "%s: duplicate role %s", what, r)
			}
		}
	}
	return nil
}

func validPublicKey(what string, pub ed25519.PublicKey) error {
	if len(pub) != ed25519.PublicKeySize {
		return fault.About(fault.New(fault.Invalid, "%s: it has %d bytes, must be an Ed25519 public key of %d",
			what, len(pub), ed25519.PublicKeySize), diag.Field.Ref(what))
	}
	return nil
}
