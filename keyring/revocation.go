package keyring

import (
	"cmp"
	"strings"
	"time"

	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/internal/identity"
)

// MaxSession is the maximum lifetime of a session, measured from sign-in. A non-blocking revocation lasts at
// least this long.
const MaxSession = 12 * time.Hour

// SignedOutFor is how long a session stays revoked after its user signs out. It is long enough for the
// session's last possible token to expire. That token comes from a hand-off ticket issued just before the
// session expires on the sign-in host.
const SignedOutFor = 2*SessionTokenLife + time.Minute + 2*Skew

// ConsentPrefix is the ID prefix of a user's consent to an MCP client. A consent is revoked in the same way
// as a session.
const ConsentPrefix = "mcp-"

const maxSessionID = 128

// RevocationRequest holds the parameters for revoking a session, user or device.
type RevocationRequest struct {
	Kind   RevocationKind
	Value  string // a session ID, <idp>/<subject>, or a DeviceValue
	Block  bool   // for users and devices, also prevents new sign-ins until lifted
	Reason string
	By     string
	Now    time.Time
	For    time.Duration // duration of the revocation; defaults to the longest session or token lifetime

	Addresses BlockedAddresses // used only if Block is set
}

// NewRevocation validates the request and returns the revocation record. The record's Revision is set by the
// commit that stores it.
func NewRevocation(r RevocationRequest) (Revocation, error) {
	switch r.Kind {
	case RevokeSession:
		if err := ValidSessionID(r.Value); err != nil {
			return Revocation{}, err
		}
		if r.Block {
			return Revocation{}, fault.New(fault.Invalid, "block: sessions cannot be blocked: block the user")
		}
	case RevokeSubject:
		if err := (identity.Identity{Subject: r.Value}).Validate(); err != nil {
			return Revocation{}, err
		}
	case RevokeDevice:
		if err := validDeviceValue(r.Value); err != nil {
			return Revocation{}, err
		}
	default:
		return Revocation{}, fault.New(fault.Invalid, "kind %.40q: must be session, subject or device",
			string(r.Kind))
	}

	if err := validText("value", r.Value, 512); err != nil {
		return Revocation{}, err
	}
	if err := validText("reason", r.Reason, MaxReason); err != nil {
		return Revocation{}, err
	}
	if err := validText("by", r.By, MaxBy); err != nil {
		return Revocation{}, err
	}

	out := Revocation{Kind: r.Kind, Value: r.Value, Block: r.Block, Reason: r.Reason, By: r.By, At: r.Now}
	if r.Block {
		out.Addresses = r.Addresses
	} else {
		out.ExpiresAt = r.Now.Add(cmp.Or(r.For, maxCredentialLife(r.Kind, r.Value)))
	}
	return out, nil
}

// maxCredentialLife returns how long after a revocation the last affected session or token expires.
func maxCredentialLife(kind RevocationKind, value string) time.Duration {
	if kind == RevokeSubject && (identity.Identity{Subject: value}).Provider() == identity.ServiceProvider {
		return MaxKeyTTL + 2*Skew
	}
	return MaxSession + Skew
}

// ValidSessionID returns an error unless id consists of 1 to 128 ASCII letters, digits, dashes and
// underscores.
func ValidSessionID(id string) error {
	if strings.HasPrefix(id, identity.ServiceProvider+"/") {
		return fault.New(fault.Invalid, "%.40q is a single service token: revoke all of the service's tokens "+
			"(iapmesh revoke user service/NAME), or its key", id)
	}
	if id == "" || len(id) > maxSessionID {
		return fault.New(fault.Invalid, "session id: it has %d bytes, expected 1 to %d", len(id), maxSessionID)
	}
	if strings.Trim(id, base62Digits+"-_") != "" {
		return fault.New(fault.Invalid, "session id %q: use letters, digits, dash and underscore", id)
	}
	return nil
}

// Over reports whether the revocation can be pruned because all the sessions that it affects have expired.
func (r *Revocation) Over(now time.Time) bool {
	return !r.ExpiresAt.IsZero() && !now.Before(r.ExpiresAt)
}

// MergeRevocation returns the record to store when next replaces the existing revocation old. next takes
// precedence, except that an existing block and its addresses remain until lifted, a block keeps its reason
// unless next has one, and the expiry time never moves earlier.
func MergeRevocation(old, next Revocation) Revocation {
	if old.Block {
		next.Addresses = old.Addresses.With(old.Value, next.Addresses.List()...)
		next.Reason = cmp.Or(next.Reason, old.Reason)
	}
	if old.Block && !next.Block {
		next.Block, next.ExpiresAt = true, time.Time{}
	}
	if !next.Block && next.ExpiresAt.Before(old.ExpiresAt) {
		next.ExpiresAt = old.ExpiresAt
	}
	return next
}
