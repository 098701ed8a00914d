package keyring

import (
	"cmp"
	"strings"
	"time"

	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/internal/identity"
)

// MaxSession is how long the longest session lasts from its sign-in. A revocation without block stands at
// least so long.
const MaxSession = 12 * time.Hour

// SignedOutFor is how long a session is refused that its user has ended: its last token comes from a ticket
// of the last minute of the session on the sign-in host.
const SignedOutFor = 2*SessionTokenLife + time.Minute + 2*Skew

// ConsentPrefix begins the id of a user's consent to an MCP client. It is revoked like the id of a session.
const ConsentPrefix = "mcp-"

// maxSessionID bounds a session id.
const maxSessionID = 128

// RevocationRequest asks to refuse a session, a user or a device.
type RevocationRequest struct {
	Kind   RevocationKind
	Value  string // session id, <idp>/<subject>, or a DeviceValue
	Block  bool   // users and devices: new sign-ins too, until lifted
	Reason string
	By     string
	Now    time.Time
	For    time.Duration // how long it is refused; default: as long as the longest session or token lasts

	Addresses BlockedAddresses // only with Block
}

// NewRevocation makes the record. Its Revision is that of the commit which stores it.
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
		out.ExpiresAt = r.Now.Add(cmp.Or(r.For, longest(r.Kind, r.Value)))
	}
	return out, nil
}

// longest is how long after a revocation the last session or token that it refuses has expired.
func longest(kind RevocationKind, value string) time.Duration {
	if kind == RevokeSubject && (identity.Identity{Subject: value}).Provider() == identity.ServiceProvider {
		return MaxKeyTTL + 2*Skew
	}
	return MaxSession + Skew
}

// ValidSessionID refuses what cannot be a session's id: 1 to 128 of A-Z, a-z, 0-9, dash and underscore.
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

// Over reports whether the revocation may be pruned: every session that it refused has ended.
func (r *Revocation) Over(now time.Time) bool {
	return !r.ExpiresAt.IsZero() && !now.Before(r.ExpiresAt)
}

// MergeRevocation is what to write where old stands already: the later word, but a block stays until it is
// lifted, with its addresses, and nothing ends earlier.
func MergeRevocation(old, next Revocation) Revocation {
	if old.Block {
		next.Addresses = old.Addresses.With(old.Value, next.Addresses.List()...)
	}
	if old.Block && !next.Block {
		next.Block, next.ExpiresAt = true, time.Time{}
	}
	if !next.Block && next.ExpiresAt.Before(old.ExpiresAt) {
		next.ExpiresAt = old.ExpiresAt
	}
	return next
}
