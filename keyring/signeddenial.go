package keyring

import (
	"crypto/ed25519"
	"errors"
	"maps"
	"time"

	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/internal/identity"
	"github.com/iapmesh/iapmesh/internal/revision"
	"github.com/iapmesh/iapmesh/internal/text/names"
	"github.com/iapmesh/iapmesh/internal/text/phrase"
)

// SignedDenial is a revocation that an administrator signs when no leader is reachable. Each node that
// receives it verifies it against its own view, and enforces it locally until the mesh commits it. At is the
// signing time, and By is the administrator's ID.
type SignedDenial struct {
	Denial
	Mesh      string
	Epoch     uint64
	Nonce     []byte
	Body      []byte // the exact bytes that were signed
	Signature []byte
	// AccountOnly tells the leader not to extend a user's block to the user's e-mail address.
	AccountOnly bool
}

// DenialLife is how long a denial is accepted after it was signed. Any node that has been silent for longer
// than this has left the mesh.
const DenialLife = ExpireAfter + LeftAfter

// Life returns how long this denial is accepted after it was signed. A non-blocking denial of sessions is
// useless once those sessions have expired, and must not affect later sessions, so its lifetime may be
// shorter than DenialLife.
func (d *SignedDenial) Life() time.Duration {
	if kind, sessions := d.Kind.RevocationKind(); sessions && !d.Block {
		return min(maxCredentialLife(kind, d.Value), DenialLife)
	}
	return DenialLife
}

// Reasons for rejecting a denial. Each is wrapped in an error with more detail.
var (
	ErrSettled = errors.New("it is already revoked") // the mesh has already committed it
	// ErrLifted means that the revocation was lifted after the denial was signed.
	ErrLifted = errors.New("an administrator has since lifted the revocation")
	ErrTooOld = errors.New("it is too old, or the clock of the signing machine is ahead: check the clocks, " +
		"and sign it again") // see DenialLife
)

const denialPrefix = "iapmesh/denial/v1"

// SignDenial signs a denial's body.
func SignDenial(key ed25519.PrivateKey, body []byte) []byte {
	return ed25519.Sign(key, append([]byte(denialPrefix), body...))
}

// Validate checks that the denial is well formed and has a valid target. It does not consult the mesh's
// state.
func (d *SignedDenial) Validate() error {
	if len(d.Nonce) != 16 || len(d.Signature) != ed25519.SignatureSize {
		return fault.New(fault.Invalid, "denial: the nonce is %d bytes and the signature %d, expected 16 and %d",
			len(d.Nonce), len(d.Signature), ed25519.SignatureSize)
	}
	if d.Block && d.Kind != DenySubject && d.Kind != DenyDevice {
		return fault.New(fault.Invalid, "denial: only a user or a device can be blocked")
	}
	if err := validText("reason", d.Reason, MaxReason); err != nil {
		return err
	}

	switch d.Kind {
	case DenySession:
		return ValidSessionID(d.Value)
	case DenySubject:
		return identity.Identity{Subject: d.Value}.Validate()
	case DenyDevice:
		return validDeviceValue(d.Value)
	case DenyNode, DenySigningKey, DenyKey, DenyAdmin:
		return names.Valid(string(d.Kind), d.Value)
	}
	return fault.New(fault.Invalid, "denial: unknown kind %.40q", string(d.Kind))
}

// CheckDenial returns an error if a newly received denial must be rejected. The error wraps ErrSettled,
// ErrLifted or ErrTooOld where those apply. Otherwise it is Unauthenticated if no known administrator signed
// the denial, or Denied if the signer lacks permission or the denial is for another mesh or epoch.
func (s *Snapshot) CheckDenial(d *SignedDenial, now time.Time) error {
	if err := s.denialStands(d); err != nil {
		return err
	}

	by := s.Admins[d.By]
	if !ed25519.Verify(by.PublicKey, append([]byte(denialPrefix), d.Body...), d.Signature) {
		return fault.New(fault.Unauthenticated, "denial: the signature is not from administrator %s", by.ID)
	}

	if d.At.After(now.Add(Skew)) || now.Sub(d.At) > d.Life() {
		return fault.New(fault.Denied, "denial: it was signed at %s, and now it is %s: %w",
			phrase.Time(d.At), phrase.Time(now), ErrTooOld)
	}

	if err := by.Check(d.At); err != nil {
		return err
	}
	action := "revoke " + string(d.Kind)
	if err := by.Role.Require(d.Kind.NeededRole(), "administrator "+by.Name, action); err != nil {
		return err
	}

	if d.Kind != DenyAdmin {
		return nil
	}
	// The signer must be a different administrator who is still valid, so that at least one administrator
	// always remains.
	if d.Value == d.By {
		return fault.New(fault.Denied, "you cannot revoke your own access; ask another administrator")
	}
	return by.Check(now)
}

// denialStands returns an error if a previously accepted denial no longer applies. Unlike CheckDenial, it
// ignores the denial's age, because a region may be partitioned for a long time.
func (s *Snapshot) denialStands(d *SignedDenial) error {
	by := s.Admins[d.By]
	switch {
	case d.Mesh != s.Mesh.ID:
		return fault.New(fault.Denied, "denial: it is for mesh %.80q, but this is mesh %s", d.Mesh, s.Mesh.ID)
	case !s.continues(d.Epoch):
		return fault.New(fault.Denied, "denial: it was signed in epoch %d, but the mesh is in epoch %d: sign "+
			"it again",
			d.Epoch, s.Revision.Epoch)
	case by == nil:
		return fault.New(fault.Unauthenticated, "denial: this node does not know administrator %.64q", d.By)
	case !by.RevokedAt.IsZero():
		return by.Check(by.RevokedAt)
	case s.lifted(d):
		return fault.New(fault.Conflict, "denial of %s %s, signed at %s: %w", d.Kind, d.Value, phrase.Time(d.At),
			ErrLifted)
	case s.Refuses(&d.Denial):
		return fault.New(fault.Conflict, "denial of %s %s: %w", d.Kind, d.Value, ErrSettled)
	}
	return nil
}

// continues reports whether this state descends from the given epoch, and therefore knows every revocation
// that was lifted since. That is true after a storage engine migration or a restore into the running mesh. It
// is false if the mesh was re-created, in which case the mesh asks its nodes to report their denials.
func (s *Snapshot) continues(epoch uint64) bool {
	first := uint64(0)
	if r := s.Restoration; r != nil {
		first = r.Statement.NewEpoch
		if r.Statement.SeedNode == "" && r.Statement.Kind == RestoreSnapshot {
			first = r.Statement.OldEpoch
		}
	}
	return epoch == s.Revision.Epoch || first <= epoch && epoch < s.Revision.Epoch
}

// lifted reports whether an administrator lifted the requested revocation after the denial was signed,
// allowing for clock skew.
func (s *Snapshot) lifted(d *SignedDenial) bool {
	kind, ok := d.Kind.RevocationKind()
	at := s.Lifted[LiftedKey(kind, d.Value)]
	return ok && !at.IsZero() && !d.At.After(at.Add(Skew))
}

// Refuses reports whether the state already enforces the denial, or does not know the denial's target.
func (s *Snapshot) Refuses(d *Denial) bool {
	switch d.Kind {
	case DenySession:
		// A revocation created by a node at sign-out may expire before the session does.
		r := s.Revocations[RevokeSession][d.Value]
		return r != nil && !r.ExpiresAt.Before(d.At.Add(MaxSession))
	case DenySubject:
		r := s.Revocations[RevokeSubject][d.Value]
		return r != nil && (r.Block && r.Addresses.Include(d.Addresses.List()...) ||
			!d.Block && !r.At.Before(d.At))
	case DenyDevice:
		r := s.Revocations[RevokeDevice][d.Value]
		return r != nil && (r.Block || !d.Block && !r.At.Before(d.At))
	case DenyNode:
		n := s.Node(d.Value)
		// A node that left is already rejected, but only a revocation invalidates the keys that it knew.
		if n != nil && n.State == NodeLeft {
			return d.State != "" && d.State != string(NodeRevoked)
		}
		return n == nil || n.State.Final() || d.State == string(n.State)
	case DenySigningKey:
		k := s.SigningKeys[d.Value]
		return k == nil || !k.Verifies()
	case DenyKey:
		k := s.Keys[d.Value]
		return k == nil || k.State == KeyRevoked || d.State == string(KeySuspended) && !admits(k.State)
	case DenyAdmin:
		a := s.Admins[d.Value]
		return a == nil || !a.RevokedAt.IsZero()
	}
	return false
}

// LiftedKey returns the map key for a session, user or device in Contents.Lifted.
func LiftedKey(kind RevocationKind, value string) string { return string(kind) + "/" + value }

// OpenDenials returns the denials that the mesh has not committed yet and whose signers are still trusted.
func (s *Snapshot) OpenDenials(denials []*SignedDenial) []*SignedDenial {
	var out []*SignedDenial
	for _, d := range denials {
		if s.denialStands(d) == nil {
			out = append(out, d)
		}
	}
	return out
}

// Deny applies the denials to c, which must be the caller's own copy. A denied node is only quarantined until
// the mesh commits its revocation, because a revocation cannot be undone. For a control node, only its
// session keys are revoked, because the mesh may need its vote to commit anything, including this denial.
func (c *Contents) Deny(denials []*SignedDenial, at revision.Revision) {
	c.Keys, c.Nodes, c.Admins, c.SigningKeys = maps.Clone(c.Keys), maps.Clone(c.Nodes), maps.Clone(c.Admins),
		maps.Clone(c.SigningKeys)
	revocations := NoRevocations()
	for kind, values := range c.Revocations {
		if values != nil {
			revocations[kind] = maps.Clone(values)
		}
	}
	c.Revocations = revocations

	for _, d := range denials {
		c.deny(d, at)
	}
}

func (c *Contents) deny(d *SignedDenial, at revision.Revision) {
	by := "admin/" + d.By
	if a := c.Admins[d.By]; a != nil {
		by = "admin/" + a.Name
	}

	switch d.Kind {
	case DenySession:
		c.Revocations[RevokeSession][d.Value] = &Revocation{Kind: RevokeSession, Value: d.Value, Reason: d.Reason,
			By: by, At: d.At, ExpiresAt: d.At.Add(d.Life())}
	case DenySubject, DenyDevice:
		kind, _ := d.Kind.RevocationKind()
		// Without a commit, sessions issued before and after the denial cannot be told apart, so also revoke all
		// sessions issued at the current revision.
		r := Revocation{Kind: kind, Value: d.Value, Block: d.Block, Reason: d.Reason, By: by, At: d.At,
			Revision: at}
		r.Revision.Index++
		if d.Block {
			r.Addresses = d.Addresses
		} else {
			r.ExpiresAt = d.At.Add(d.Life())
		}
		if old := c.Revocations[kind][d.Value]; old != nil {
			r = MergeRevocation(*old, r)
		}
		c.Revocations[kind][d.Value] = &r
	case DenyNode:
		n := c.Nodes[d.Value]
		if n == nil {
			return
		}
		if n.HasRole(RoleControl) {
			for kid, k := range c.SigningKeys {
				if k.Node == n.ID && k.Kind == SigningSession {
					c.denySigningKey(kid, d)
				}
			}
			return
		}
		denied := n.to(NodeQuarantined, "revoked by "+by+" while no leader could be reached: "+d.Reason, d.At)
		c.Nodes[n.ID] = &denied
	case DenySigningKey:
		c.denySigningKey(d.Value, d)
	case DenyKey:
		if k := c.Keys[d.Value]; k != nil {
			denied := *k
			denied.State, denied.RevokedAt, denied.RevokedBy, denied.Reason = KeyRevoked, d.At, by, d.Reason
			c.Keys[k.ID] = &denied
		}
	case DenyAdmin:
		if a := c.Admins[d.Value]; a != nil {
			denied := *a
			denied.RevokedAt, denied.Reason = d.At, d.Reason
			c.Admins[a.ID] = &denied
		}
	}
}

func (c *Contents) denySigningKey(kid string, d *SignedDenial) {
	if k := c.SigningKeys[kid]; k != nil && k.Verifies() {
		denied := k.to(SigningRevoked, d.At)
		denied.Reason = d.Reason
		c.SigningKeys[kid] = &denied
	}
}
