package keyring

import (
	"crypto/ecdsa"
	"crypto/ed25519"
	"crypto/elliptic"
	"crypto/x509"
	"slices"
	"time"

	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/internal/text/names"
)

// Token and cache lifetimes that a signing key rotation must allow for.
const (
	SessionTokenLife   = time.Hour
	AssertionTokenLife = 5 * time.Minute
	JWKSMaxAge         = 60 * time.Second
)

// TokenLife returns the maximum lifetime of a token signed by this kind of key.
func (k SigningKind) TokenLife() time.Duration {
	if k == SigningAssertion {
		return AssertionTokenLife
	}
	return SessionTokenLife
}

// SigningKID derives a signing key's ID from its public key, encoded as in SigningKey.PublicKey. The ID is
// "s-", "a-" or "c-" followed by 16 characters from a-z and 2-7.
func SigningKID(kind SigningKind, pub []byte) string {
	prefix := "s-"
	switch kind {
	case SigningAssertion:
		prefix = "a-"
	case SigningSSH:
		prefix = "c-"
	}
	return derivedID(prefix, "iapmesh/kid/v1/"+string(kind), pub)
}

// SameSlot reports whether k and o belong to the same rotation series, in which at most one key is active at
// a time.
func (k *SigningKey) SameSlot(o *SigningKey) bool {
	if k.Kind != o.Kind {
		return false
	}
	if k.Kind == SigningSession {
		return k.Node == o.Node
	}
	return k.Region == o.Region && k.RouteSelector == o.RouteSelector
}

func (k SigningKey) to(s SigningState, now time.Time) SigningKey {
	k.State, k.StateSince = s, now
	return k
}

func signingConflict(k *SigningKey, what string) error {
	return fault.New(fault.Conflict, "signing key %s: %s: it is %s", k.KID, what, k.State)
}

// AnnouncementMessage returns the message that a node signs with a new session key to prove that it holds the
// private key.
func AnnouncementMessage(node string) []byte { return []byte("iapmesh/announce/v1" + node) }

// MaxSessionKeys is the maximum number of valid session keys per node. It is enough for a node that rotates
// its key every minute, but low enough that a compromised node cannot make its own revocation slow.
const MaxSessionKeys = 80

// ForgetSigningKeys is how long the record of a destroyed key is kept. The record exists only for inspection
// and is never used to verify signatures.
const ForgetSigningKeys = 24 * time.Hour

// Forgotten reports whether the record of a destroyed key or a revoked assertion key is old enough to delete.
// Deleting these records keeps them from accumulating.
func (k *SigningKey) Forgotten(now time.Time) bool {
	ended := k.State == SigningDestroyed || k.State == SigningRevoked && k.Kind == SigningAssertion
	return ended && now.Sub(k.StateSince) >= ForgetSigningKeys
}

// AnnounceSessionKey returns the record for a node's next session key. keys must contain all of the mesh's
// signing keys. The key is active immediately if the node has no active key, and otherwise becomes active
// through Promote. Announcing the same key again returns its record unchanged. Announcing a second key while
// one is still announced returns Conflict, so that announced keys cannot accumulate.
func AnnounceSessionKey(
	n Node, pub ed25519.PublicKey, keys map[string]*SigningKey, now time.Time,
) (SigningKey, error) {
	if err := validPublicKey("session key", pub); err != nil {
		return SigningKey{}, err
	}
	if !n.Trusted() || !n.HasRole(RoleProxy) {
		return SigningKey{}, fault.New(fault.Denied, "node %s (%s, %v): only an active proxy can have session "+
			"keys",
			n.ID, n.State, n.Roles)
	}

	verify := 0
	for _, k := range keys {
		if k.Kind == SigningSession && k.Node == n.ID && k.Verifies() && k.KID != SigningKID(SigningSession, pub) {
			verify++
		}
	}
	if verify >= MaxSessionKeys {
		return SigningKey{}, fault.New(fault.Exhausted,
			"node %s has %d valid session keys and cannot get another until one expires", n.ID, verify)
	}

	return announce(SigningKey{
		Kind: SigningSession, Node: n.ID, Region: n.Region, RouteSelector: n.RouteSelector,
		PublicKey: slices.Clone(pub), ProvisioningKey: n.ProvisioningKey,
	}, keys, now)
}

// AnnounceAssertionKey returns the record for the next assertion key of a region and route selector. spki is
// a P-256 public key in PKIX DER format. The key is active immediately if there is no active key to replace,
// because applications that have not fetched it yet are no worse off than with no key at all.
func AnnounceAssertionKey(
	region, selector string, spki []byte, keys map[string]*SigningKey, now time.Time,
) (SigningKey, error) {
	if err := names.ValidRegion(region); err != nil {
		return SigningKey{}, err
	}
	if err := validSelector(selector); err != nil {
		return SigningKey{}, err
	}
	if len(spki) > 256 {
		return SigningKey{}, fault.New(fault.Invalid, "assertion key: too long (%d bytes; the "+
			"limit is 256)", len(spki))
	}

	parsed, err := x509.ParsePKIXPublicKey(spki)
	if pub, ok := parsed.(*ecdsa.PublicKey); err != nil || !ok || pub.Curve != elliptic.P256() {
		return SigningKey{}, fault.New(fault.Invalid, "assertion key: must be a P-256 key in PKIX DER")
	}

	return announce(SigningKey{
		Kind: SigningAssertion, Region: region, RouteSelector: selector, PublicKey: slices.Clone(spki),
	}, keys, now)
}

func announce(k SigningKey, keys map[string]*SigningKey, now time.Time) (SigningKey, error) {
	k.KID = SigningKID(k.Kind, k.PublicKey)
	if have := keys[k.KID]; have != nil {
		if have.SameSlot(&k) && (have.State == SigningAnnounced || have.State == SigningActive) {
			return *have, nil
		}
		return SigningKey{}, signingConflict(have, "announce")
	}

	signsAtOnce := true
	for _, o := range keys {
		if !o.SameSlot(&k) {
			continue
		}
		switch {
		case o.State == SigningAnnounced:
			return SigningKey{}, fault.New(fault.Conflict, "signing key %s: announce: key %s is already announced",
				k.KID, o.KID)
		case o.State == SigningActive:
			signsAtOnce = false
		}
	}

	k.AnnouncedAt = now
	k = k.to(SigningAnnounced, now)
	if signsAtOnce {
		k = k.to(SigningActive, now)
		k.ActiveAt = now
	}
	return k, nil
}

// Promote activates an announced key and returns every record that changes: the key itself, and the
// previously active keys in its slot, which become verify-only. The caller must first check ReadyToPromote,
// unless an operator forces the promotion.
func Promote(next SigningKey, keys map[string]*SigningKey, now time.Time) ([]SigningKey, error) {
	if next.State != SigningAnnounced {
		return nil, signingConflict(&next, "promote")
	}
	next = next.to(SigningActive, now)
	next.ActiveAt = now
	changed := []SigningKey{next}
	for _, o := range keys {
		if o.KID != next.KID && o.State == SigningActive && o.SameSlot(&next) {
			changed = append(changed, stopSigning(*o, now))
		}
	}
	return changed, nil
}

func stopSigning(k SigningKey, now time.Time) SigningKey {
	k = k.to(SigningVerifyOnly, now)
	k.RotateRequested = false
	k.RetireAt = lastTokenExpiry(k.Kind, now)
	return k
}

// StopSigning changes an active or announced key to verify_only, for example when its node has left. Tokens
// that it already signed remain valid.
func StopSigning(k SigningKey, now time.Time) (SigningKey, error) {
	if k.State != SigningActive && k.State != SigningAnnounced {
		return k, signingConflict(&k, "stop signing")
	}
	return stopSigning(k, now), nil
}

// RequestRotation asks the holder of an active key to create a successor. It is idempotent.
func RequestRotation(k SigningKey) (SigningKey, error) {
	if k.State != SigningActive {
		return k, signingConflict(&k, "rotate")
	}
	k.RotateRequested = true
	return k, nil
}

// SweepSigningKey retires a verify_only key once its last token has expired, and reports whether the key
// changed.
//
// knownSince is when the nodes that sign with the key confirmed that they had stopped using it, or zero if
// they have not done so yet. A partitioned node keeps signing, and its tokens must still verify. If the
// signer is gone, pass the key's StateSince.
func SweepSigningKey(k SigningKey, knownSince, now time.Time) (SigningKey, bool) {
	if k.State != SigningVerifyOnly || now.Before(k.RetireAt) || knownSince.IsZero() ||
		now.Before(lastTokenExpiry(k.Kind, knownSince)) {
		return k, false
	}
	return k.to(SigningRetired, now), true
}

// lastTokenExpiry returns the time by which every token signed before stopped has expired.
func lastTokenExpiry(kind SigningKind, stopped time.Time) time.Time {
	return stopped.Add(kind.TokenLife() + Skew)
}

// DestroySigningKey records that a retired key's private key has been deleted.
func DestroySigningKey(k SigningKey, now time.Time) (SigningKey, error) {
	if k.State != SigningRetired {
		return k, signingConflict(&k, "destroy")
	}
	return k.to(SigningDestroyed, now), nil
}

// RevokeSigningKey revokes a key, so that its signatures are rejected from this revision on. It returns
// Conflict for a retired key, whose signatures are already rejected.
func RevokeSigningKey(k SigningKey, reason string, now time.Time) (SigningKey, error) {
	switch {
	case k.State == SigningRevoked:
		return k, nil
	case !k.Verifies():
		return k, signingConflict(&k, "revoke")
	}
	if err := validText("reason", reason, MaxReason); err != nil {
		return k, err
	}
	k.Reason = reason
	return k.to(SigningRevoked, now), nil
}
